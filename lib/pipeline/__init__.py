"""The stages of the method, which `lib/segmentation/segmenter.py` runs in this order.

1. `preprocessing/` validates, resizes and scales an image and its extra channels.
2. `plan.py` resolves the settings for that image.
3. `encoding/` runs the networks of `model.py`, and returns pixel features and boundary maps.
4. `oversegmentation/` clusters the features into fine superpixels, with the iteration in `lib/slic.py`.
5. `merging/` merges them to the requested number, refines their boundaries, and upsamples them.

`regions/` has the operations on label maps and region graphs that the stages share. `full_resolution.py` has
the variants for the network of the paper, and `variants.py` selects the variant of a model.
"""

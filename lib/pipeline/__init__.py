"""The three stages of the method: `encoding/`, `oversegmentation/` and `merging/`.

Before them, `preprocessing/` validates and scales an image, and `plan.py` resolves its settings.
`regions/` has the operations on label maps and region graphs that the stages share. `full_resolution.py` has
the variants for the network of the paper, and `variants.py` selects the variant of a model.
"""

"""The applications that are built on the method. Neither its training nor its evaluation needs them.

- `clicks`: interactive segmentation of an object in an image.
- `video_masks`: the graph of a video, with supervoxels, moving objects, mask propagation and corrections.
- `classification`: class masks and object counts, from a forest that is fitted on superpixels.
- `large_images`: images of any size, in tiles.

`scenes` generates the training data of the first two.
"""

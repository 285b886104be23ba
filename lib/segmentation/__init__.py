"""The `Segmenter`, which runs the stages in `pipeline/` on an image or a batch, and its result."""

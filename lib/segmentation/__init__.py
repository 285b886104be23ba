"""What a `Segmenter` does with an image or a batch: prepare it, run the stages, and assemble the results."""

"""Mask propagation: `masks.py` runs the method on a video graph, and `mask_files.py` runs it on files."""

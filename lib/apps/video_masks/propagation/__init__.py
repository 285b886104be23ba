"""Mask propagation. `masks.py` runs the method on a video graph."""

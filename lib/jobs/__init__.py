"""Segment images and videos into superpixels."""

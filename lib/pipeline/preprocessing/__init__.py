"""Validate, resize and scale an image and its extra channels."""

"""Find the moving objects of a video without an annotation."""

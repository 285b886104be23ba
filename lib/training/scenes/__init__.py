"""Generate annotated training scenes from real images and videos. These modules need OpenCV."""

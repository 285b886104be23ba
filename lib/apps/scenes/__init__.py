"""Generate the training scenes of the networks for clicks and for propagation. They need OpenCV."""

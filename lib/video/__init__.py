"""The frames of a video, and the tracking of their superpixels."""

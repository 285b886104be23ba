"""The graph of a video, and the supervoxels and the object masks that it gives."""

"""The method for videos: tracking, the graph of a whole video, and its supervoxels."""

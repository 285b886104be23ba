"""The method for videos: tracking, the graph of a whole video, its supervoxels, and mask propagation."""

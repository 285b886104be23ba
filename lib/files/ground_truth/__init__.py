"""Find, read and interpret the ground truth of images, in the formats of annotation tools."""

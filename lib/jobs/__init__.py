"""The work of the inference scripts: read image and video files, segment them, and write the results."""

"""Optical flow: estimation, flow files, consistency checks, and the window of a frame's neighbors."""

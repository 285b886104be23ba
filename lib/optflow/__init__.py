"""Optical flow: estimation, flow files, consistency checks, and the window of a frame's neighbors."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)  # HDF5 flow files need h5py.

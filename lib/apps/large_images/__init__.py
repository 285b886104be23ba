"""Segment an image of any size in tiles, which Dask schedules. `tasks.py` describes the method."""

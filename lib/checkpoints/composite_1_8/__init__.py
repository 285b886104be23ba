"""All that a stored composite of version 1.8 or 1.9 needs to segment.

Its networks cannot be converted to a `FusionSSNModel`, so `migrations.py` gives it a class of its own. It
cannot be trained. This package is imported only when such a file is loaded.
"""

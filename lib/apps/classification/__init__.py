"""Turn superpixels into class masks. `classify_superpixels.py` is the script of this package."""

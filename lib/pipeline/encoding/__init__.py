"""Compute pixel features and boundary maps; every network runs here."""

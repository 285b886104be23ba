"""Decide from their names which files belong together. Start with `rule.py`."""

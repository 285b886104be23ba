"""Functions that only programs for earlier versions call; see lib/runtime/moved_modules.py."""

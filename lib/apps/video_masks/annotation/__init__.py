"""The public classes for whole videos, and the files of their masks."""

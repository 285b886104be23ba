"""Interactive segmentation: select an object with clicks, on the graph of the fine regions of an image."""

from lib.interactive.selector import Click, ObjectSelector, select_object

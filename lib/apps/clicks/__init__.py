"""Interactive segmentation: select an object with clicks, on the graph of the fine regions of an image.

`regions.py` describes the regions, and `cues.py` turns them and the clicks into the inputs of `network.py`.
`rules.py` turns its output into a mask, and `selector.py` runs these steps for each click.
"""

"""Decide from their paths which files belong to which images: ground truth, mask constraints, depth and flow.

A file belongs to the image whose name starts its own name, or is the name of its folder. If no name in a
sequence matches, equal frame numbers do. Depth, flow and the constraints of a video may also be paired by
timestamp or position, but ground truth never is. An image does not get the file of another scene or split. If
the user has named a source that can be read in only one way, it is accepted with a warning.

Other layouts are described by a pattern with `{name}`, and do not get a rule of their own.
`tests/files/pairing/layouts.txt` lists the layouts that must keep working.

Read the modules in this order:

1. `rule` applies the steps above, in `pair_files`.
2. `listing` and `candidates` list the files of a folder or a pattern.
3. `kinds` holds the words that say what a file is, such as "mask", and `names` matches the other words.
4. `clocks` and `numbering` read frame numbers and timestamps, and `sequences` groups files into videos.
5. `titles` matches frame numbers, and `scenes` tells the folders of different scenes apart.
6. `first_frames` handles labels that are named like their video, and `mask_folders` those of other videos.
7. `shifts` reports ground truth whose numbers seem to be shifted or ambiguous.
"""

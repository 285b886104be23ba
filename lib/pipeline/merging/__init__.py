"""Third stage: merge the fine regions into a hierarchy, refine their boundaries, and upsample them."""

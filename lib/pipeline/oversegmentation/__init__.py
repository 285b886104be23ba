"""Second stage: cluster the pixels into fine superpixels, and dissolve their thin parts."""

"""Read images, videos and arrays, and write files safely."""

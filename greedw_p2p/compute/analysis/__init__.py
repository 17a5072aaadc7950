"""Model analysis: whether batches can be split, and whether machines have equal data and models."""

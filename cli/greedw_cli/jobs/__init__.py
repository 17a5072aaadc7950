"""Commands that start, follow, list and stop jobs."""

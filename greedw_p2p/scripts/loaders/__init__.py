"""A script's data loaders and sample orders. Used in both kinds of process."""

"""The objects that a training step reads and writes. Used in both kinds of process."""

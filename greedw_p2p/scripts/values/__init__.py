"""The values that a training step logs besides its loss."""

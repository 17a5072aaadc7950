"""A model's parameters, buffers, gradient sums and optimizer state on its device."""

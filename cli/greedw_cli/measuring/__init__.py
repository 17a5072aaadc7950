"""The ``bench`` commands, which benchmark all-reduce, kernels and training."""

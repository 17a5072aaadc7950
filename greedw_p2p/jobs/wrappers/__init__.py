"""Wrappers for any training job: exact sums, int8 quantization and local SGD."""

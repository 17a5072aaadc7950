"""Inner loops compiled by numba, each specified by a numpy reference implementation."""

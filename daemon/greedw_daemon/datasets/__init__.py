"""Data sets of jobs: locating, downloading, storing and serving them."""

"""The directory that a whole run has on its ``PYTHONPATH``. It must have no other modules."""

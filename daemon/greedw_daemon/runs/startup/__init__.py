"""The directory that ``greedw run`` adds to ``PYTHONPATH``. It must have no other modules."""

"""The directory that ``input_watch`` adds to ``PYTHONPATH``. It must have no other modules."""

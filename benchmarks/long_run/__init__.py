"""The parts of ``soak.py``: faults, progress, resource use, and the check of the result."""

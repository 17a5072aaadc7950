"""The parts of ``wall_clock.py``."""

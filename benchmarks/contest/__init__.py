"""The parts of ``time_to_loss.py``."""

"""The agreed compute speeds. GreedW's shares by speed are in ``allocation.py``."""

"""The number formats of the reduced vector: float32, int8 blocks and fixed point."""

"""Adapts a script's process to the device and the terminal of its machine."""

"""Reads, compares and restores a script's objects."""

"""Digit data sets, and image files to classify."""

"""Shared code for tests of the worker."""

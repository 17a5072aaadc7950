"""Shared code for tests of the source's conventions."""

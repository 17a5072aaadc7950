"""Shared code for tests of the commands."""

"""Shared code for tests of the daemon."""

"""Shared code for tests of ``greedw run``."""

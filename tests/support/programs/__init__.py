"""Shared code for tests of programs."""

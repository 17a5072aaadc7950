"""Shared code for tests of the planner."""

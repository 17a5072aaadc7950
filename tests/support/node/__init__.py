"""Shared code for tests of simulated nodes."""

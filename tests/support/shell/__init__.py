"""Shared code for tests of commands with real daemons."""

"""Shared code for tests of the daemon's jobs and stores."""

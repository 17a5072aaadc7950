"""Runs of scripts: their records, their life cycle, and the results that they read."""

"""Upgrades: detect a newly installed build, test that it starts, and restart the cluster."""

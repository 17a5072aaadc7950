"""Trained models outside a job, for ``greedw predict`` and ``greedw export``."""

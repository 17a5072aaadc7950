"""Simulates pending jobs: real ``PendingNode`` machines with a modeled script, workers and log."""

"""Prometheus metrics, derived from the daemon's status and events."""

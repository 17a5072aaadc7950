"""Consensus on each log entry: attempts, voting and leader takeover."""

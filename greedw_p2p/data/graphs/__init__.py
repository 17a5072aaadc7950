"""Readers for graph data: edge lists and node names."""

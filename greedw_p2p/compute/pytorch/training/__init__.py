"""Optimizer steps of a PyTorch model, and its replica for each execution mode."""

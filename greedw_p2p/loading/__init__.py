"""Loads a job's data, program and model, and creates the replica for its kind and mode."""

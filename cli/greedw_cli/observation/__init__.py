"""Read-only commands that show the state of the cluster."""

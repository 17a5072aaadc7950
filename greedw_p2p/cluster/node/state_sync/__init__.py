"""State synchronization: catch-up, checkpoints, and detection of diverged replicas."""

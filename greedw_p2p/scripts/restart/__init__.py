"""The states from which a script restarts, or from which a job takes over its steps."""

"""The background process that starts a run's command, and records its output and its end."""

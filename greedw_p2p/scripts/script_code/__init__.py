"""The script's own code: its entry point, its modules, and the names that it reads."""

"""The script's own loop. It runs only in the user's process."""

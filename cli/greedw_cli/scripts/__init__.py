"""``greedw run``: the command, and the process in which the user's script runs."""

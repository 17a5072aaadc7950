"""``greedw check``: validate a program or a data file."""

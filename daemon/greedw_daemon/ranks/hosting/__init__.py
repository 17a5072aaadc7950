"""The daemon's part of a run with ranks: its socket, the ranks' processes, and their sums."""

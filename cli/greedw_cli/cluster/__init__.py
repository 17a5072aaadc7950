"""Commands for cluster membership, recovery and upgrades."""

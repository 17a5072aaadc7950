"""``greedw run --on``: packs, submits and follows a whole run."""

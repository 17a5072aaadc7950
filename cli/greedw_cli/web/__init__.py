"""``greedw web``: a single-page dashboard of training progress."""

"""``greedw clean``: listing and removing the stored files, with or without a daemon."""

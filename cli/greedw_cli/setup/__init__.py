"""``greedw up`` and ``greedw down``: set up this machine, and other machines through ssh."""

"""``greedw doctor --training``: compares ``greedw run`` with ``python`` on the real devices."""

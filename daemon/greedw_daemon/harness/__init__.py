"""Real daemons on this machine, for ``greedw demo``, ``greedw lab`` and ``greedw bench``."""

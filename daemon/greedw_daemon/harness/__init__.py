"""Local multi-process harness for ``greedw demo``, ``greedw lab`` and ``greedw bench``."""

"""Read-only plan analysis for ``greedw plan``, ``topology --explain`` and ``status``."""

"""``export`` and ``predict``: commands that use trained models."""

"""The troubleshooting commands ``doctor``, ``bugreport`` and ``logs``."""

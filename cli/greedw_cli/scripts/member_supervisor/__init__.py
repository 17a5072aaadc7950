"""The process in which a member's daemon runs a rank above 0. Start with ``main.py``.

It starts the user's command, and keeps the rank's mirror of the user's files (``rank_files``).
"""

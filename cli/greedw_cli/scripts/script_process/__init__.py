"""The part of ``greedw run`` inside the Python processes of the user's command.

``process_hook.py`` is the entry point. ``greedw_p2p/scripts/script_process`` has the script's loop.
"""

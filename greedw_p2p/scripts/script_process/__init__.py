"""The script's own loop. It runs only in the process that the user's command has started.

``greedw_cli/scripts/script_process`` has that process's calls to the daemon, and its run's files.
"""

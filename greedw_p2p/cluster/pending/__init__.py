"""The protocol of pending jobs, which members load while their scripts compute their own steps.

The *origin* is the node on the script's machine. The log orders only a reservation, and later the
job. It needs no entry for a script's states, because the job's first entry names the one in use.
``node.py`` is the entry point for the daemon and the simulator.
"""

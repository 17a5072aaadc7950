"""Pending jobs, which the members load while their scripts compute their own steps.

The log orders only a reservation, and later the job. It needs no entry for a script's states,
because each of them is a valid start, and the job's first entry names the one that is used.
"""

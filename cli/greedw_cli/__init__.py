"""The ``greedw`` command-line interface.

- ``setup``: ``up`` and ``down``, which set up this machine and others in one step.
- ``cluster``: Cluster membership, recovery and upgrades.
- ``scripts``, ``slurm``: ``greedw run`` with all its processes, also inside a Slurm allocation.
- ``jobs``: Starting, following, listing and stopping jobs.
- ``files``: ``check``, which validates a program or a data file.
- ``models``: ``export`` and ``predict``, which use trained models.
- ``observation``: Read-only commands that show the cluster's state.
- ``web``: ``greedw web``, the dashboard.
- ``diagnosis``: ``doctor``, ``bugreport`` and ``logs``, for troubleshooting.
- ``machine``: Settings, systemd service and shutdown of the local daemon.
- ``experiments``: ``demo``, ``lab`` and ``simulate``, which emulate clusters on one machine.
- ``measuring``: ``bench``, the benchmarks.
"""

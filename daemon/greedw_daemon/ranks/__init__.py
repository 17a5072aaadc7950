"""``greedw run --ranks``: a launcher and a process group for ``torch.distributed``.

- ``protocol``, ``connection``: the socket between a daemon and the processes on its machine.
- ``distributed``, ``fastest``: the process group and its hooks, inside a rank's processes.
- ``device_memory``, ``benchmark``: measurements of a device, for the placement of ranks.
- ``files``: the start of a rank's command, and the imitation of a shared disk.
- ``hosting``: the daemon's part, around the state machines of ``greedw_p2p.ranks``.
"""

"""The daemon's part of ``greedw run --ranks``. The ranks' own code is in ``greedw_cli/scripts``.

- ``protocol``, ``connection``: the socket between a daemon and the processes on its machine.
- ``hosting``: sockets, processes and sums around the state machines of
  ``greedw_p2p.cluster.ranks``.
- ``probes``: the processes that measure a device.
"""

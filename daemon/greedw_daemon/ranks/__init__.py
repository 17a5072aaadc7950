"""The daemon's part of ``greedw run --ranks``. The ranks themselves run ``rank_process``.

- ``protocol``, ``connection``: the socket between a daemon and the processes on its machine.
- ``hosting``: sockets, processes and sums around the state machines of
  ``greedw_p2p.cluster.ranks``.
"""

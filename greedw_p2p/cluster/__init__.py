"""The protocols between the daemons, as state machines without I/O. Start with ``node/core.py``.

- ``node``: all decisions of one daemon, from events to effects.
- ``membership``, ``invitation``: gossip and failure detection; the tokens of ``greedw invite``.
- ``log``: the Paxos log, which orders jobs, rounds and membership changes.
- ``executor``: the requests that a job's rounds make to this node's worker.
- ``pending``, ``ranks``, ``whole_runs``: the three kinds of run: a shared script before its
  hand-over, ``--ranks`` and ``--on``.
- ``device_access``: the turns of these runs on a device.

The messages are in ``greedw_p2p.wire``. No import connects this package with ``compute``.
"""

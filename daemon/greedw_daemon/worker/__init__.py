"""The worker process, its shared memory, and its protocol with the daemon.

- ``hosting``: the daemon's side of a worker.
- ``main``, ``process``: the worker process itself.

Both sides use the other modules.
"""

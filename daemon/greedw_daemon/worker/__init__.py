"""The worker process, its shared memory, and its protocol with the daemon.

- ``hosting``: the daemon's side of a worker.
- ``programs``: support for users' programs: data prefetching and memory checks.
"""

"""The code in the processes of a run with ranks. It never runs in ``greedwd``.

- ``distributed``, ``fastest``: the process group of ``torch.distributed``, and its hooks.
- ``device_memory``, ``benchmark``: measurements of a device, for the placement of ranks.
- ``files``: the start of a rank's command, and the imitation of a shared disk.
- ``launching``: scripts that start their own processes.
"""

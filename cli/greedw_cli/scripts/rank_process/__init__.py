"""The part of ``greedw run --ranks`` inside the Python processes of a rank's command.

- ``process_hook``: the entry point.
- ``distributed``, ``fastest``: the process group of ``torch.distributed``, and its hooks.
- ``files``: this process's side of the shared disk.
- ``launching``: scripts that start their own processes.
"""

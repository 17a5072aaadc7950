"""What a worker computes: a job's gradients and steps. It knows nothing of other machines.

- ``jobs``: the interfaces of a job, and the kinds that need no user code. Start with ``job.py``.
- ``models``, ``optim``: the built-in models and optimizers.
- ``programs``, ``pytorch``: a user's program, without and with its framework.
- ``analysis``: the checks of whether a program's batches can be split.
- ``shipping``, ``interception``: the files and packages to send; the hooks on file functions.
- ``snapshot``: a job's state as one file.
- ``patches``, ``import_hooks``: the changes to a library, and their timing.
- ``program_errors``, ``notebook_cells``: the errors of a user's code, and their lines.
"""

"""``greedw run``, with one package for each of its processes.

- ``command``: the command in the user's terminal.
- ``supervisor``: the background process that starts the user's command and records its end.
- ``script_process``: the part inside each Python process of the user's command.
- ``rank_process``: the same with ``--ranks``, on every machine.
- ``member_supervisor``: the process that starts the command of a rank above 0.

The processes do not import each other. They share the modules beside the packages, and with ranks
also ``rank_start`` and ``rank_files``.
"""

"""``greedw run``, with one package for each of its processes.

- ``command``: the command in the user's terminal.
- ``supervisor``: the background process that starts the user's command and records its end.
- ``script_process``: the part inside each Python process of the user's command.

Several of these processes use the modules beside the packages.
"""

"""The files, processes and transfers of whole runs. ``cluster/whole_runs`` makes the decisions.

A run travels as two programs of the file store: its *command*, and its *project*, which the runs of
a sweep share. Both sides name each file by its absolute path on the origin.

- ``service`` connects both sides to the daemon, and ``status`` describes their runs.
- ``origin`` is the side that submits a run, and ``host`` the side that runs it. Neither imports
  the other.
- ``supervisor`` is the host's process around a command, and ``startup`` has the hooks inside that
  command. Both keep their names, by which a daemon or a command that predates an installation
  finds them.
- The other modules have the records and rules that both sides share.
"""

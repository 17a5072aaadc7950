"""Runs the processes that a script starts, through ``spawn`` or torchrun, as the ranks.

Such a script is the *parent*. It runs only on rank 0, so the code around its launch runs once, as
on one machine. The other ranks wait for its orders. For each launch, they receive the function or
the command, run their one process, and meet the parent in a barrier.

- ``transfer``: the description of a launch.
- ``parent``, ``spawning``, ``polling``: the hooks in the parent.
- ``undo_recorder``: records the changes to files that a command's second start must not find.
- ``process_count``: decides whether a launcher may get another number of processes.
- ``follower``, ``spawn_arguments``: the processes of the other ranks.

``rank_start`` has the orders, and finds the launches in a command's source.
"""

"""Runs the processes that a script starts, through ``spawn`` or torchrun, as the ranks.

Such a script is the *parent*. It runs only on rank 0, so the code around its launch runs once, as
on one machine. The other ranks wait for its orders. For each launch, they receive the function or
the command, run their one process, and meet the parent in a barrier.

- ``launch_search``: finds the launches in a command's source, before any rank starts.
- ``shell_stages``: decides whether a shell script must run on every rank.
- ``orders``, ``transfer``: the orders, and the description of a launch.
- ``parent``, ``spawning``, ``polling``: the hooks in the parent.
- ``exit_messages``: recognizes the exits of a parent that ask for torchrun.
- ``undo_recorder``, ``undo_log``, ``undo``: restore the files before a command's second start.
- ``process_count``: decides whether a launcher may get another number of processes.
- ``follower``, ``spawn_arguments``: the processes of the other ranks.
"""

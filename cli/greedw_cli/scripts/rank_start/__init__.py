"""The start of a rank's command, on which the supervisors and the ranks must agree.

- ``environment``, ``variables``, ``start_records``: what a rank's command starts with.
- ``launch_commands``: the command lines of torchrun and ``accelerate launch``.
- ``launch_search``, ``shell_stages``, ``exit_messages``, ``source_tree``: whether a command starts
  its own ranks, according to its source.
- ``orders``, ``undo``, ``undo_log``: rank 0's orders to the waiting ranks, and its second start.
"""

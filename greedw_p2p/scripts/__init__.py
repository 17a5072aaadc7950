"""Existing training scripts as programs, for ``greedw run``.

A framework's adapter describes a script's training as a ``Recipe`` at the script's first training
step. The script runs in two roles:

- In each member's worker, it runs up to that step and is suspended there (``member``). The recipe
  then provides the functions of an ordinary program.
- In the script's process, its own loop continues (``script_process``). While a job computes the
  steps, losses and weights come from the job, and the script itself evaluates, logs and saves.
  After a change, the script computes its own steps until a further job takes over.

Both roles use the other packages. The adapters themselves are in ``frameworks``.
"""

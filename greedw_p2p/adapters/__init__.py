"""Framework adapters: existing training scripts as programs, for ``greedw run``.

An adapter describes a script's training as a ``Recipe`` at the script's first training step. The
script runs in two roles:

- In each member's worker, it runs up to that step and is suspended there (``member.py``). The
  recipe then provides the functions of an ordinary program.
- In the user's process, its own loop continues without computing gradients
  (``remote_training.py``). Losses and weights come from the job, so the script itself evaluates,
  logs and saves. Guards check each step (``job_follower.py``). After a change, the script computes
  its own steps until a further job takes over (``script_changes.py``).

The adapters are ``hugging_face.py``, ``lightning_fit.py`` and ``plain_loop.py``. After each kept
step they record a resume point (``restart.py``), which releases the earlier states of the job.
"""

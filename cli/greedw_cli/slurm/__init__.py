"""``greedw run`` in a Slurm job: a temporary cluster of the step's tasks, and resumed runs."""

"""The code in a job's worker process. It never runs in ``greedwd``."""

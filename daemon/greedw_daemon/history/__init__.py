"""Records of past and running jobs: the job history, metrics logs, curves and totals."""

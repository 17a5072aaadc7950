"""Real daemons on one machine: ``LocalCluster``, for experiments, the demo, labs and benchmarks."""

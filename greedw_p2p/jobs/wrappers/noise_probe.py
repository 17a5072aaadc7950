from greedw_p2p.jobs.local_sgd.noise_probe import noise_between, probe_stride  # noqa: D100, F401

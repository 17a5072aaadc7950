"""The I/O of pending jobs, whose protocol is in ``greedw_p2p.cluster.pending``."""

from greedw_p2p.jobs.formats.exact import RANGE, fraction_bits, mean_divisor  # noqa: D100, F401

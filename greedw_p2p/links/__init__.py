"""Link bandwidth and latency: estimated locally, published as integers, merged in any order."""

"""The all-reduce of one attempt: gradient layout (buckets, chunks) and the state machine."""

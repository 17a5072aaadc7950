"""The per-job state machine on a node: worker requests, snapshots and result buffers."""

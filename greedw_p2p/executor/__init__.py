"""The per-job state machine on a node: worker requests, state copies and result buffers."""

"""Whole runs (``greedw run --on``): one command on one device, outside the log.

The *origin* submits a run, and a *host* executes one *attempt* of it. Each side repeats its whole
state to the other, so a lost, repeated or late message does no harm.

Both state machines are functions from a record and the current facts to the next record. The caller
stores that record before it acts on it or sends it. If the disk fails, it keeps the old record.
"""

"""Prefetches a program's micro-batches, and checks that they fit into memory."""

"""Deterministic simulator: real nodes in one process, with virtual time and seeded faults.

An oracle checks the protocol's invariants after every effect.
"""

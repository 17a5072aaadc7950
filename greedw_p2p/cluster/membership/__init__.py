"""Membership: peer discovery, failure detection and gossip.

All of this is advisory: only the log decides which nodes may vote.
"""

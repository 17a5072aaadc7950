"""Peer handling: connections, failure detection, link measurement, leaving, eviction."""

"""Networking: one listening port, one control connection per peer, fetch by digest."""

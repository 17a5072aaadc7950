"""Persistent membership: the state directory, invitations, founding and joining a cluster."""

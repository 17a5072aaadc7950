"""The event feed: this node's events with sequence numbers, for clients to read or follow."""

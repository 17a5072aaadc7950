"""The daemon process that hosts the node: startup, tick loop, state files and shutdown."""

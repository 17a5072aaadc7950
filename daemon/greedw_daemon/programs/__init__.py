"""Users' programs on this node: their files, the permission to run them, and their output."""

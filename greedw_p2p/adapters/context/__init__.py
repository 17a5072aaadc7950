"""The process in which a script runs: its invocation, its own code, and greedw's calls into it."""

"""The replicated log: each entry is decided by its own single-decree Paxos instance."""

"""The replicated log: each entry is chosen by its own single-decree Paxos instance."""

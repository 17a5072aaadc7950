"""Statistics that a node collects for its status reports. Diagnostic only."""

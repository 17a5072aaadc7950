"""Recovery: choosing a successor lineage after a quorum has restarted and lost its votes."""

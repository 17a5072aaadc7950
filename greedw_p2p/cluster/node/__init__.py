"""The node: all decisions of a greedw daemon, as one state machine without I/O.

- ``consensus``: Consensus on each log entry: attempts, voting and leader takeover.
- ``scheduling``: Job requests from users, and the readiness of the members' workers.
- ``state_sync``: Fetching a job's state, checkpointing it, and comparing it with other replicas.
- ``peers``: Connections, failure detection, link measurements, versions, leaving and eviction.
- ``recovery``: Choosing a successor lineage after a quorum has restarted and lost its votes.
- ``stats``: Diagnostic statistics. No decision depends on them; ``reporting`` reads them.
- ``reporting``: Read-only reports for users: status, topology and explanations.
"""

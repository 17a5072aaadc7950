"""Statuses for tests, built from the JSON keys that matter to a test and defaults for the rest."""

from typing import Any

import msgspec
from msgspec.structs import replace

from greedw_cli.status_details import JobDetails
from greedw_daemon.control.status import DaemonStatus
from greedw_p2p.cluster.node.status import JobStage, JobStatus, MemberStatus

_JOB = {
    **dict.fromkeys(("round", "rounds", "epochs", "batch", "samples", "held_out"), 0),
    "id": "job-1", "kind": "mnist-2nn", "state": "running", "loss": None, "accuracy": None,
    "accuracy_round": 0, "digests": {}, "reason": "",
}  # fmt: skip
_MEMBER = {
    **dict.fromkeys(("committed", "share", "compute_ms", "wait_ms", "transfer_ms"), 0),
    "id": "a" * 32, "name": "desk", "incarnation": 1, "address": "127.0.0.1:7946",
    "state": "alive", "heard_ms": None, "is_leader": False, "is_self": False, "sent_bytes": 0,
}  # fmt: skip
_TOPOLOGY = {
    "entry": 0, "root": None, "edges": [], "shares": {}, "predicted_ms": None, "bound_ms": None,
    "links_known": 0, "links_wanted": 0,
}  # fmt: skip
_STATUS = {
    "node": "a" * 32, "name": "desk", "incarnation": 1, "address": "127.0.0.1:7946",
    "cluster": "lab", "lineage": "", "state": "member", "committed": 0, "leader": None,
    "quorum": 1, "hears_quorum": True, "pause": "", "topology": _TOPOLOGY, "build": "0123",
}  # fmt: skip


def job_with(**keys: Any) -> JobStatus:
    return msgspec.convert(_JOB | keys, JobStatus)


def changed(job: JobDetails, **fields: Any) -> JobDetails:
    """Return a job with other fields; its state may be given as a string."""
    return replace(job, **fields | {"state": JobStage(fields.get("state", job.state))})


def member_with(**keys: Any) -> MemberStatus:
    return msgspec.convert(_MEMBER | keys, MemberStatus)


def status_with(**keys: Any) -> DaemonStatus:
    jobs = [_JOB | job for job in keys.get("jobs", ())]
    members = [_MEMBER | member for member in keys.get("members", ())]
    return msgspec.convert(_STATUS | keys | {"jobs": jobs, "members": members}, DaemonStatus)

"""Status and error replies of a daemon whose node is not in a cluster."""

from typing import Any, Final

import msgspec

from greedw_daemon.cluster.state_dir import Identity
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.history.totals import RoundTotals
from greedw_p2p.errors import DaemonError, Exit

HINT: Final = "greedw init creates a cluster, greedw join TOKEN joins one"


def unprepared_error() -> DaemonError:
    """Return the error for a call that requires a cluster."""
    return DaemonError("this node is not in a cluster yet", hint=HINT, exit_code=Exit.INCOMPATIBLE)


def unprepared_status(identity: Identity, address: str, history: JobHistoryStore) -> dict[str, Any]:
    """Return the status of a node in no cluster, with the same keys as a member's status."""
    return {
        "node": identity.node,
        "name": identity.name,
        "incarnation": 0,
        "address": address,
        "cluster": "",
        "lineage": "",
        "state": "unprepared",
        "committed": 0,
        "leader": None,
        "quorum": 0,
        "hears_quorum": False,
        "pause": HINT,
        "advice": "",
        "catching_up": "",
        "identity_conflict": "",
        "apart": [],
        "why_apart": "",
        "concerns": [],
        "checkpoint": None,
        "state_bytes": 0,
        "members": [],
        "newcomers": [],
        "jobs": history.status_entries(set()),
        "runs": [],
        "tie_breaker": "",
        "is_tie_breaker_chosen": False,
        "topology": {
            "entry": 0,
            "root": None,
            "edges": [],
            "shares": {},
            "predicted_ms": None,
            "bound_ms": None,
            "links_known": 0,
            "links_wanted": 0,
            "unreachable": [],
            "down_edges": [],
            "form": "tree",
            "stripes": 0,
        },
        "phase": "idle",
        "totals": msgspec.to_builtins(RoundTotals()),
    }

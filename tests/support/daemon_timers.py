"""Variables that change the timers of forked daemons, for tests that are not about these timers.

The product does not read them. ``fork_server`` replaces the constants before a daemon begins, so a
daemon that starts normally keeps its real timers.
"""

import os
import sys

_PREFIX = "PYTEST_DAEMON_"
_MODULE_OF = {
    "LIFETIME_US": "greedw_daemon.jobs.announcements",
    "PAIR_INTERVAL_US": "greedw_p2p.links.probe",
    "PROBE_BYTES_FIRST": "greedw_p2p.links.probe",
    "RECOVER_AFTER_US": "greedw_p2p.cluster.node.recovery.recovery",
    "WAIT_ROUND_TRIPS_MIN": "greedw_p2p.cluster.node.recovery.recovery",
}
"""The module that reads each constant."""


def _variables(**constants):
    return {_PREFIX + name: str(value) for name, value in constants.items()}


QUICK_PROBES = _variables(PAIR_INTERVAL_US=200_000, PROBE_BYTES_FIRST=2**20)
"""Measures a loopback link in one second instead of seven, at the size that its probes would reach.
The first ranks and jobs of a cluster wait for that."""

QUICK_RECOVERY = _variables(RECOVER_AFTER_US=1_000_000, WAIT_ROUND_TRIPS_MIN=4)
"""Shortens the wait for absent members after a restart, for tests in which they never return."""

LASTING_ANNOUNCEMENTS = _variables(LIFETIME_US=3_600_000_000)
"""Lets only a withdrawal end an announced job's worker."""


def replace_constants():
    """Apply the variables of this process to the imported modules."""
    for name, module in _MODULE_OF.items():
        if (text := os.environ.get(_PREFIX + name)) is not None:
            assert hasattr(sys.modules[module], name), f"{module} has no {name}"
            setattr(sys.modules[module], name, int(text))

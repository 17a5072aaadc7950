"""Fixtures for greedw run --ranks on real daemons."""

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT
from tests.shell.conftest import closing, form, greedw, networked, prepare, start_greedw  # noqa: F401
from tests.support.forked_process import ForkedPopen


@pytest.fixture(scope="module")
def trio(fork):
    """Yield the daemons a, b and c, which a module's tests share."""
    cluster = LocalCluster(["a", "b", "c"], popen=ForkedPopen, environment=ENVIRONMENT)
    with closing(cluster):
        cluster.start()
        cluster.form()
        yield cluster

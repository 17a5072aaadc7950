"""Fixtures for greedw run --ranks on real daemons."""

from tests.scripts.conftest import script_cluster
from tests.shell.conftest import closing, form, greedw, networked, prepare, start_greedw  # noqa: F401
from tests.support.shared_clusters import per_test


@per_test
def trio(fork, shared_clusters):
    """Yield the daemons a, b and c, which a module's tests share."""
    yield from shared_clusters.lend(script_cluster, "a", "b", "c")

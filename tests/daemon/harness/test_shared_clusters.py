"""A shared cluster reaches the next test only if the previous one has passed and left nothing."""

import contextlib
import socket
import subprocess
from types import SimpleNamespace

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.support import shared_clusters


@pytest.fixture
def session():
    return SimpleNamespace(testsfailed=0)


@pytest.fixture
def borrow(session, monkeypatch):
    monkeypatch.setattr(shared_clusters, "IDLE_WAIT_S", 0)
    with contextlib.closing(shared_clusters.SharedClusters(session)) as clusters:
        yield contextlib.contextmanager(lambda: clusters.lend(LocalCluster, ()))


@pytest.mark.parametrize("has_failed", [False, True])
def test_cluster_is_replaced_only_after_a_failure(borrow, session, has_failed):
    with borrow() as first:
        directory = first.make_directory()
        session.testsfailed += has_failed

    with borrow() as second:
        assert (second is first) == directory.exists() == (not has_failed)


@pytest.mark.parametrize(
    ("leak", "name"),
    [(socket.socket, "socket"), (lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE), "pipe")],
)
def test_leftover_fails_its_own_test_and_not_the_next(borrow, leak, name):
    with contextlib.ExitStack() as leaks:
        with pytest.raises(AssertionError, match=f"the test's {name}"), borrow() as first:
            leaks.enter_context(leak())

        with borrow() as second:
            assert second is not first

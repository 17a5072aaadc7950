"""Files that somebody removes from the state directory of a running daemon."""

import asyncio
import fcntl
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greedw_daemon.checkpoints import store
from greedw_daemon.cluster.setup import found_cluster
from greedw_daemon.cluster.state_dir import (
    CLUSTER,
    CONSENSUS_STATE,
    IDENTITY,
    INVITES,
    LOCK,
    NODE_KEY,
    StateDir,
)
from greedw_daemon.configuration.last_start import ADDRESS
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.process.state_keeper import CHECKPOINTS, StateKeeper
from greedw_p2p.errors import StateDirInUseError

Make = Callable[..., StateKeeper]


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateDir]:
    with StateDir.open(tmp_path / "a", name="a") as directory:
        found_cluster(directory, "lab")
        directory.next_incarnation()
        yield directory


@pytest.fixture
def keeper(state: StateDir) -> Iterator[StateKeeper]:
    (state.path / CONSENSUS_STATE).write_text("old")

    def write() -> bool:
        if state.cluster() is None:
            return False
        (state.path / CONSENSUS_STATE).write_text("new")
        return True

    keeper = StateKeeper(state.path, EventFeed(), {CONSENSUS_STATE: write})
    keeper.check()
    assert list(keeper.health_warnings()) == []
    yield keeper
    keeper.close()


def contents(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir() if file.is_file()}


def test_all_files_are_written_back_and_named(state: StateDir, keeper: StateKeeper):
    (state.path / ADDRESS).write_text("where it listens")
    keeper.check()
    before = contents(state.path)
    for name in before:
        (state.path / name).unlink()
    keeper.check()
    after = contents(state.path)
    assert after.pop(CONSENSUS_STATE) == b"new"  # what it changed since is known to who writes it
    assert after == {
        name: before[name] for name in before if name not in {CONSENSUS_STATE, "reserve"}
    }
    assert all((state.path / name).stat().st_mode & 0o777 == 0o600 for name in after)
    (concern,) = keeper.health_warnings()
    assert NODE_KEY in concern.text
    assert "--state-dir" in concern.advice
    with pytest.raises(StateDirInUseError, match=f"process {os.getpid()}"):
        StateDir.open(state.path)


def test_what_the_daemon_itself_removes_stays_removed(state: StateDir, keeper: StateKeeper):
    async def leave() -> None:
        async with keeper.changing():
            state.clear_cluster()
            keeper.periodic_check()
            assert not (state.path / CLUSTER).exists()

    asyncio.run(leave())
    keeper.periodic_check()
    assert not (state.path / CLUSTER).exists()
    assert not (state.path / CONSENSUS_STATE).exists()
    assert list(keeper.health_warnings()) == []


def test_a_file_that_could_never_be_written_is_tried_again_and_not_called_removed(state: StateDir):
    tries = []
    keeper = StateKeeper(state.path, EventFeed(), {"history": lambda: tries.append(1) or True})
    for _ in range(2):
        keeper.check()
    assert len(tries) == 2
    assert list(keeper.health_warnings()) == []
    keeper.close()


def test_newest_version_of_a_file_comes_back(state: StateDir, keeper: StateKeeper):
    for _ in range(2):
        state.write_invites(())
        keeper.check()
    (state.path / INVITES).unlink()
    keeper.check()
    assert state.invites() == ()
    assert (state.path / INVITES).exists()


def test_file_that_cannot_be_written_back_is_named_with_the_reason_until_it_can(
    state: StateDir, keeper: StateKeeper
):
    in_the_way = state.path / f".{IDENTITY}.new"
    in_the_way.mkdir()
    (state.path / IDENTITY).unlink()
    for _ in range(2):
        keeper.check()
    (concern,) = keeper.health_warnings()
    assert IDENTITY in concern.text
    assert "Is a directory" in concern.text
    assert "do not restart" in concern.advice
    in_the_way.rmdir()
    keeper.check()
    (concern,) = keeper.health_warnings()
    assert "written back" in concern.text
    assert (state.path / IDENTITY).exists()


def test_directory_that_cannot_be_written_is_told_before_a_vote_needs_it(
    keeper: StateKeeper, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(os, "access", lambda *_, **__: False)  # root may write everywhere
    (concern,) = keeper.health_warnings()
    assert "cannot be written" in concern.text
    assert "vote" in concern.advice


def test_directory_that_replaced_ours_is_not_written(state: StateDir, keeper: StateKeeper):
    state.path.rename(state.path.with_name("moved"))
    state.path.mkdir()
    keeper.check()
    assert list(state.path.iterdir()) == []


def test_checkpoints_that_are_gone_are_told(state: StateDir, keeper: StateKeeper):
    assert store.DIRECTORY == CHECKPOINTS
    (state.path / CHECKPOINTS).mkdir()
    keeper.check()
    (state.path / CHECKPOINTS).rmdir()
    keeper.check()
    (concern,) = keeper.health_warnings()
    assert CHECKPOINTS in concern.text


def test_directory_is_locked_as_cleaners_of_temporary_folders_respect_it(
    state: StateDir, keeper: StateKeeper
):
    other = os.open(state.path, os.O_RDONLY | os.O_DIRECTORY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(other)
    assert (state.path / LOCK).exists()

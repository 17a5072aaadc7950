import errno
import fcntl
import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.cluster import state_dir as files
from greedw_daemon.cluster.boot import newest_checkpoint, read_boot
from greedw_daemon.cluster.lock import HOST, LOCK, remote_holder_error
from greedw_daemon.cluster.state_dir import (
    SCHEMA,
    ClusterRecord,
    StateDir,
    clean_name,
)
from greedw_daemon.cluster.state_files import RESERVE, RESERVE_BYTES
from greedw_daemon.control.offline import prepare_init
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import AcceptedConfig, Ancestor, DurableState
from greedw_p2p.cluster.log.ledger import genesis
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.errors import StateDirError, StateDirInUseError
from greedw_p2p.ids import (
    NO_STATE,
    Ballot,
    ClusterId,
    EntryIndex,
    Incarnation,
    LineageId,
    NodeId,
)
from greedw_p2p.plan.fold import genesis_view
from greedw_p2p.wire.messages import Credentials

NOBODY = 65_534


def member(number: int) -> Member:
    return Member(
        NodeId(f"{number:032x}"), Incarnation(1), f"lab-{number}", Address("127.0.0.1", 7000)
    )


RECORD = ClusterRecord(
    SCHEMA, ClusterId("c" * 32), "lab", LineageId("d" * 32), founder=False, contacts=(member(1),)
)
DURABLE = DurableState(
    LineageId("d" * 32),
    EntryIndex(7),
    Config((member(1), member(2))),
    AcceptedConfig(EntryIndex(8), Ballot(0, member(1).node), Config((member(1),))),
)


CREDENTIALS = Credentials(b"certificate", b"authority", b"its key")


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_new_directory_is_private_with_private_files(tmp_path: Path) -> None:
    with StateDir.open(tmp_path / "deep" / "node") as directory:
        directory.next_incarnation()
        directory.write_cluster(RECORD, CREDENTIALS)
        directory.write_consensus_state(DURABLE)
        directory.write_invites(())
        names = {path.name for path in directory.path.iterdir()}
        assert names == {
            files.LOCK, files.IDENTITY, files.INCARNATION, files.CLUSTER, files.CONSENSUS_STATE,
            files.INVITES, files.NODE_KEY, files.CERTIFICATE, files.AUTHORITY, files.AUTHORITY_KEY,
            RESERVE, HOST,
        }  # fmt: skip
        assert mode_of(directory.path) == 0o700
        assert {mode_of(path) for path in directory.path.iterdir()} == {0o600}


def test_existing_directory_is_made_private(tmp_path: Path) -> None:
    path = tmp_path / "node"
    path.mkdir(mode=0o755)
    with StateDir.open(path):
        assert mode_of(path) == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files for another user")
def test_files_created_by_root_belong_to_the_directory_owner(tmp_path: Path) -> None:
    path = tmp_path / "node"
    path.mkdir(mode=0o700)
    os.chown(path, NOBODY, NOBODY)
    prepare_init(path, "lab", name="a")
    with StateDir.open(path) as directory:
        directory.next_incarnation()
    made = {file.name: (file.stat().st_uid, file.stat().st_gid) for file in path.iterdir()}
    assert {"lock", "identity.json", "incarnation", "cluster.json", "ca.key"} < made.keys()
    assert set(made.values()) == {(NOBODY, NOBODY)}


def test_node_id_persists_and_name_can_change(tmp_path: Path) -> None:
    with StateDir.open(tmp_path, name="lab-a") as directory:
        first = directory.identity
    with StateDir.open(tmp_path) as directory:
        assert directory.identity == first
    with StateDir.open(tmp_path, name="lab-b") as directory:
        assert (directory.identity.node, directory.identity.name) == (first.node, "lab-b")
    assert len(first.node) == 32


def test_two_directories_are_two_nodes(tmp_path: Path) -> None:
    with StateDir.open(tmp_path / "a") as a, StateDir.open(tmp_path / "b") as b:
        assert a.identity.node != b.identity.node


def test_incarnation_increases_across_restarts(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        assert [directory.next_incarnation() for _ in range(2)] == [1, 2]
    with StateDir.open(tmp_path) as directory:
        assert directory.next_incarnation() == 3


@pytest.mark.slow
def test_second_process_is_refused_with_the_pid_of_the_first(tmp_path: Path) -> None:
    with StateDir.open(tmp_path):
        with pytest.raises(StateDirError, match=f"in use by process {os.getpid()}$"):
            StateDir.open(tmp_path)
        program = (
            f"from greedw_daemon.cluster.state_dir import *; StateDir.open(Path({str(tmp_path)!r}))"
        )
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
        assert done.returncode == 1
        assert f"in use by process {os.getpid()}".encode() in done.stderr
    StateDir.open(tmp_path).close()


@pytest.mark.slow
def test_lock_is_released_when_its_process_is_killed(tmp_path: Path) -> None:
    program = (
        "import os; from greedw_daemon.cluster.state_dir import *;"
        f"StateDir.open(Path({str(tmp_path)!r})); os.kill(os.getpid(), 9)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert done.returncode == -9
    StateDir.open(tmp_path).close()


@pytest.mark.parametrize("place", ["/proc/greedw", "/dev/null/greedw"])
def test_directory_that_cannot_be_created_is_reported(place: str) -> None:
    with pytest.raises(StateDirError, match=f"cannot create the state directory {place}") as caught:
        StateDir.open(Path(place))
    assert "--state-dir" in caught.value.hint


def test_file_in_place_of_the_directory_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "node"
    path.write_text("not a directory")
    with pytest.raises(StateDirError, match="is not a directory"):
        StateDir.open(path)


def test_directory_without_permission_is_reported_as_not_writable() -> None:
    # Only the owner can enter pytest's temporary directory, so use a different one. Root can write
    # anywhere, so the test temporarily drops its privileges.
    with tempfile.TemporaryDirectory() as parent:
        Path(parent).chmod(0o755)
        path = Path(parent) / "node"
        path.mkdir(mode=0o500)
        owner = os.geteuid() or NOBODY
        os.chown(path, owner, -1)
        user = os.geteuid()
        os.seteuid(owner)
        try:
            with pytest.raises(StateDirError, match="is not writable"):
                StateDir.open(path)
        finally:
            os.seteuid(user)


def test_shared_directory_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "shared"
    path.mkdir()
    path.chmod(0o1777)
    with pytest.raises(StateDirError, match="shared with other users"):
        StateDir.open(path)
    assert mode_of(path) == 0o1777
    assert list(path.iterdir()) == []


def test_directory_with_unrelated_files_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "srv"
    path.mkdir()
    path.chmod(0o755)
    (path / "www").mkdir()
    with pytest.raises(StateDirError, match="is not a node's state directory"):
        StateDir.open(path)
    assert mode_of(path) == 0o755
    assert [file.name for file in path.iterdir()] == ["www"]
    (path / "www").rename(path / "lost+found")
    StateDir.open(path).close()  # an empty file system
    (path / "notes").touch()
    StateDir.open(path).close()  # an existing state directory may contain other files


def test_records_read_back_as_written(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        assert directory.cluster() is None
        assert directory.consensus_state() is None
        assert directory.invites() == ()
        directory.write_cluster(RECORD, CREDENTIALS)
        directory.write_consensus_state(DURABLE)
    with StateDir.open(tmp_path) as directory:
        assert directory.cluster() == RECORD
        assert directory.consensus_state() == DURABLE


def test_clearing_the_cluster_keeps_identity_and_incarnation(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        identity = directory.identity
        directory.next_incarnation()
        directory.write_cluster(RECORD, CREDENTIALS)
        directory.write_consensus_state(DURABLE)
        directory.clear_cluster()
        directory.clear_cluster()
    with StateDir.open(tmp_path) as directory:
        assert directory.cluster() is None
        assert directory.consensus_state() is None
        assert directory.identity == identity
        assert directory.authority() is None
        assert directory.next_incarnation() == 2


def test_new_cluster_does_not_inherit_the_old_consensus_state(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        directory.write_cluster(RECORD, CREDENTIALS)
        directory.write_consensus_state(DURABLE)
        directory.write_cluster(RECORD, CREDENTIALS)
        assert directory.consensus_state() is None


@given(data=st.data())
def test_any_damage_to_the_consensus_state_is_detected(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    path = tmp_path_factory.mktemp("node")
    with StateDir.open(path) as directory:
        directory.write_consensus_state(DURABLE)
        whole = bytearray((path / files.CONSENSUS_STATE).read_bytes())
        at = data.draw(st.integers(0, len(whole) - 1))
        if data.draw(st.booleans()):
            whole[at] ^= data.draw(st.integers(1, 255))
        else:
            del whole[at:]
        (path / files.CONSENSUS_STATE).write_bytes(whole)
        with pytest.raises(StateDirError, match=r"agreement is damaged"):
            directory.consensus_state()


@pytest.mark.parametrize(
    ("name", "content"),
    [
        (files.IDENTITY, b""),
        (files.IDENTITY, b'{"schema": 1, "node": "short", "name": "a"}'),
        (files.IDENTITY, b"\xff\xfe"),
        (files.IDENTITY, b"[" * 100_000),
    ],
)
def test_damaged_identity_is_reported_and_not_replaced(
    tmp_path: Path, name: str, content: bytes
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(StateDirError, match=f"{name} is damaged"):
        StateDir.open(tmp_path)
    assert (tmp_path / name).read_bytes() == content
    (tmp_path / name).unlink()
    StateDir.open(tmp_path).close()  # the failed open released the lock


def test_damaged_cluster_record_and_incarnation_are_reported(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        (tmp_path / files.CLUSTER).write_text('{"schema": 1}')
        with pytest.raises(StateDirError, match=r"cluster\.json is damaged"):
            directory.cluster()
        (tmp_path / files.INCARNATION).write_text("-3")
        with pytest.raises(StateDirError, match="incarnation is damaged"):
            directory.next_incarnation()


@pytest.mark.parametrize("name", [files.NODE_KEY, files.AUTHORITY_KEY])
@pytest.mark.parametrize("size", [0, 100])
def test_truncated_key_is_reported(name: str, size: int, tmp_path: Path) -> None:
    prepare_init(tmp_path, "lab")
    with StateDir.open(tmp_path) as directory:
        directory.check_keys()
        os.truncate(tmp_path / name, size)
        use = directory.node_key if name == files.NODE_KEY else directory.authority
        for read in (directory.check_keys, use):
            with pytest.raises(
                StateDirError, match=f"{name} is damaged: it contains no private key"
            ):
                read()


def test_failed_write_leaves_the_old_file_and_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with StateDir.open(tmp_path) as directory:
        directory.write_cluster(RECORD, CREDENTIALS)
        before = sorted(path.name for path in tmp_path.iterdir())

        def no_space(_: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(os, "fsync", no_space)
        with pytest.raises(StateDirError, match=r"cannot write .*invites\.json: No space left"):
            directory.write_invites(())
        assert directory.cluster() == RECORD
        assert sorted(path.name for path in tmp_path.iterdir()) == before


def test_votes_and_incarnations_are_written_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = os.fsync
    with StateDir.open(tmp_path) as directory:
        incarnation = directory.next_incarnation()
        directory.write_consensus_state(msgspec.structs.replace(DURABLE, index=EntryIndex(6)))
        size = (tmp_path / RESERVE).stat().st_size

        def has_no_room_beside_the_reserve(descriptor: int) -> None:
            if (tmp_path / RESERVE).exists() and not stat.S_ISDIR(os.fstat(descriptor).st_mode):
                raise OSError(errno.ENOSPC, "No space left on device")
            sync(descriptor)

        monkeypatch.setattr(os, "fsync", has_no_room_beside_the_reserve)
        with pytest.raises(StateDirError, match="No space left"):
            directory.write_invites(())
        directory.write_consensus_state(DURABLE)
        assert directory.consensus_state() == DURABLE
        assert directory.next_incarnation() == incarnation + 1
        assert (tmp_path / RESERVE).stat().st_size == size == RESERVE_BYTES


def test_file_and_directory_are_synced_before_a_write_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    sync = os.fsync

    def watch(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        renamed = (tmp_path / files.INVITES).exists()
        synced.append(f"{path.name} {'after' if renamed else 'before'} the rename")
        sync(descriptor)

    with StateDir.open(tmp_path) as directory:
        monkeypatch.setattr(os, "fsync", watch)
        directory.write_invites(())
    assert synced == [".invites.json.new before the rename", f"{tmp_path.name} after the rename"]


@given(st.text(max_size=200))
def test_cleaned_name_is_short_and_printable(text: str) -> None:
    name = clean_name(text)
    assert len(name) <= 64
    assert not any(character.isspace() or not character.isprintable() for character in name)
    assert clean_name(name) in (name, name.strip("-"))


def checkpoint_of(lineage: str, index: int) -> Checkpoint:
    config = Config((member(1),))
    entry = genesis(LineageId(lineage * 32), config)
    entry = msgspec.structs.replace(entry, index=EntryIndex(index))
    return Checkpoint(entry, genesis_view(config), NO_STATE, None)


@pytest.mark.parametrize(
    ("written", "found"),
    [
        ((), None),
        ((("f", 99),), None),
        ((("a", 5), ("f", 99)), ("a", 5)),
        ((("a", 5), ("b", 9), ("b", 7)), ("b", 9)),
        ((("a", 5), ("b", 99), ("d", 2)), ("d", 2)),
    ],
)
def test_boot_uses_the_newest_checkpoint_of_the_newest_lineage_that_has_one(
    written: tuple[tuple[str, int], ...], found: tuple[str, int] | None, tmp_path: Path
) -> None:
    older = (
        Ancestor(LineageId("a" * 32), forced=False),
        Ancestor(LineageId("b" * 32), forced=True),
    )
    with StateDir.open(tmp_path / "node") as directory:
        directory.write_consensus_state(msgspec.structs.replace(DURABLE, ancestors=older))
        for lineage, index in written:
            CheckpointStore(directory.path).write(checkpoint_of(lineage, index), None)
        newest = newest_checkpoint(directory)
        boot = read_boot(directory, RECORD, member(9), newest)
    assert newest == (None if found is None else checkpoint_of(*found))
    assert boot.checkpoint == newest
    assert boot.lineage == LineageId("d" * 32)


def test_boot_contacts_include_the_members_of_committed_and_accepted_configs(
    tmp_path: Path,
) -> None:
    change = AcceptedConfig(EntryIndex(8), Ballot(0, member(1).node), Config((member(3),)))
    with StateDir.open(tmp_path / "node") as directory:
        directory.write_consensus_state(msgspec.structs.replace(DURABLE, accepted=change))
        boot = read_boot(directory, RECORD, member(2), None)
    assert [contact.name for contact in boot.contacts] == ["lab-1", "lab-3"]


@pytest.mark.slow
def test_lock_held_by_another_machine_is_reported_with_its_hostname_and_advice(
    tmp_path: Path,
) -> None:
    """A container sharing the volume, or a machine sharing the home, has its own pids."""
    program = (
        "import os, sys; from greedw_daemon.cluster.state_dir import *;"
        "StateDir.open(Path(sys.argv[1])); print(os.getpid(), flush=True); sys.stdin.read()"
    )
    elsewhere = ["unshare", "-rupf", "--mount-proc", "sh", "-c", 'hostname attic; exec "$@"', "sh"]
    with subprocess.Popen(
        [*elsewhere, sys.executable, "-c", program, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as other:
        assert other.stdout is not None
        pid = other.stdout.readline().strip()
        if not pid:
            pytest.skip("this user cannot create PID namespaces on this system")
        with pytest.raises(StateDirError, match=f"in use by process {pid} on another") as caught:
            StateDir.open(tmp_path)
        assert not isinstance(caught.value, StateDirInUseError), (
            "callers must not wait for a remote holder"
        )
        assert "attic" in str(caught.value)
        assert "on a local disk" in caught.value.hint
        assert str(remote_holder_error(tmp_path)) == str(caught.value)
        other.communicate("")
    # The holder exited, so the recorded hostname is stale, as in a copy of the directory.
    assert b"attic" in (tmp_path / HOST).read_bytes()
    assert remote_holder_error(tmp_path) is None
    with StateDir.open(tmp_path):
        assert remote_holder_error(tmp_path) is None


def test_lock_of_the_first_release_is_read(tmp_path: Path) -> None:
    StateDir.open(tmp_path).close()
    with (tmp_path / LOCK).open("r+") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        held.truncate(0)
        held.write("4711\n")
        held.flush()
        with pytest.raises(StateDirInUseError, match=r"in use by process 4711$"):
            StateDir.open(tmp_path)


def test_file_system_without_locks_is_reported_as_such(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(StateDirError, match=r"cannot lock .*: No locks available") as caught:
        StateDir.open(tmp_path)
    assert "local disk" in caught.value.hint

"""The state directory: this node's identity, incarnation number and durable state.

The directory has mode 0700 and its files have mode 0600::

    lock            held by the one process that uses the directory; contains its process id
    lock.host       where that process runs (``lock.py``)
    identity.json   node id and name
    address.json    the listen address given at the last start (``last_start.py``)
    node.key        the private key from which the node id is derived
    incarnation     the latest incarnation number
    cluster.json    the cluster that this node founded or joined, and its initial contacts
    node.crt        this node's certificate for that cluster
    ca.crt, ca.key  the cluster's CA; every member has the key, so that each can invite
    agreement       durable consensus state (the ``Persist`` effect), with a checksum
    reserve         space kept for writing the two files ``incarnation`` and ``agreement`` on a
                    full disk (``state_files.py``)
    history         the jobs that this node has seen and their audit trails, with a checksum
    invites.json    issued invitations: hashes of their secrets, remaining uses, expiry
    evicted.json    nodes that were evicted from the cluster
    nodes.json      the names of all members so far (``known_nodes.py``)
    consent.json    permission to run other members' programs (``program_permission.py``)
    daemon.log      the log of a daemon that ``greedw up`` started
    service.sh      the environment and the command of that daemon's systemd user service
    events.jsonl    the event feed's history (``events.event_file``)
    web.secret      the secret in the URL of ``greedw web``; web.pem is its certificate
    control.sock    the control socket of the running daemon
    ranks.sock      its socket for ``greedw run --ranks``, from the first such run on
    checkpoints     job checkpoints (package ``checkpoints``)
    data, queue,    entries of the file store (``store.entries``); pins has its durable pins
    scripts
    runs            the records and the output of this machine's runs (``runs.directory``)
    environments    the packages that were installed for jobs (``programs.environments``)
    gpus/N          the state directory of a secondary node (``process.secondaries``)
    programs        the users' programs of jobs, by digest (``programs.files``)
    queue           the initial states of queued jobs (``jobs.queue_store``)

Files are replaced atomically: write a temporary file, sync it, rename it, and sync the directory. A
crash therefore leaves either the old or the new content.
"""

import hashlib
import os
import re
import socket
import stat
from pathlib import Path
from typing import Annotated, Final, Self, TypeVar

import msgspec

from greedw_daemon.cluster.lock import HOST, take_lock
from greedw_daemon.cluster.lock import LOCK as LOCK
from greedw_daemon.cluster.state_files import (
    Reserve,
    damaged_file_error,
    read_file,
    sync_directory,
    write_file,
)
from greedw_daemon.old_records import unpack_stored
from greedw_daemon.security.contexts import AUTHORITY as AUTHORITY
from greedw_daemon.security.contexts import CERTIFICATE as CERTIFICATE
from greedw_daemon.security.contexts import NODE_KEY as NODE_KEY
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.log.history import JobHistory
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.config import Member, Name
from greedw_p2p.errors import MalformedMessageError, StateDirError
from greedw_p2p.ids import (
    ClusterIdField,
    Incarnation,
    LineageIdField,
    NodeId,
    NodeIdField,
)
from greedw_p2p.limits import NAME_CHARS_MAX
from greedw_p2p.record import DIGEST_BYTES, Record, RecordT, pack
from greedw_p2p.wire.messages import Credentials

SCHEMA: Final = 1
IDENTITY: Final = "identity.json"
INCARNATION: Final = "incarnation"
CLUSTER: Final = "cluster.json"
CONSENSUS_STATE: Final = "agreement"
HISTORY: Final = "history"
INVITES: Final = "invites.json"
EVICTED: Final = "evicted.json"
KNOWN_NODES: Final = "nodes.json"
PROGRAM_PERMISSION: Final = "consent.json"
CONTROL_SOCKET: Final = "control.sock"
AUTHORITY_KEY: Final = "ca.key"
SECONDARIES: Final = "gpus"

_ALLOWED_BEFORE_IDENTITY: Final = frozenset(
    {LOCK, HOST, NODE_KEY, f".{NODE_KEY}.new", f".{IDENTITY}.new", "lost+found"}
)
"""Names allowed in a directory without an identity: leftovers of a killed start, and lost+found."""

_KEY_END: Final = b"-----END PRIVATE KEY-----"
_NO_KEY: Final = "it contains no private key"
_CONSENSUS_MAGIC: Final = b"gWagree2"
_HISTORY_MAGIC: Final = b"gWhistor"


TTL_S_MAX: Final = 30 * 86_400
"""Maximum validity period of an invitation."""


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """This node's id and name. The id is fixed for the lifetime of the directory."""

    schema: int
    node: NodeIdField
    name: Name


class ClusterRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cluster that this node belongs to. ``contacts`` is empty for the founder."""

    schema: int
    cluster: ClusterIdField
    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]
    lineage: LineageIdField
    founder: bool
    contacts: tuple[Member, ...]


class Invite(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An invitation as stored by the inviter.

    Nodes in ``redeemed_by`` may retry without consuming another use. ``secret_hash`` and
    ``token_id`` are hexadecimal. ``expires_s`` is wall-clock time, because it must stay valid
    across a restart. ``ttl_s`` is the validity period at creation.
    """

    token_id: str
    secret_hash: str
    expires_s: int
    uses_left: int
    wrong_guesses: int
    redeemed_by: tuple[NodeIdField, ...]
    ttl_s: int = TTL_S_MAX


class Invites(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All invitations that may still be redeemed."""

    schema: int
    invites: tuple[Invite, ...]


class NodeNames(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The names of present and former members."""

    schema: int
    names: dict[NodeIdField, Name]


class EvictedNodes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Nodes that may not rejoin the cluster."""

    schema: int
    nodes: tuple[NodeIdField, ...]


StructT = TypeVar("StructT", bound=msgspec.Struct)


class StateDir:
    """An open state directory, locked by this process."""

    def __init__(self, path: Path, lock_fd: int, identity: Identity) -> None:
        self.path = path
        self.identity = identity
        self._lock_fd = lock_fd
        self._reserve = Reserve(path)

    @classmethod
    def open(cls, path: Path, *, name: str | None = None) -> Self:
        """Create or check the directory, lock it, and read or create the node's identity.

        ``name`` renames the node; without it, a new node is named after its host.

        Raises:
            StateDirInUseError: another process is using the directory.
            StateDirError: the directory is unusable; the message gives the reason.
        """
        path = path.expanduser().absolute()
        _prepare_directory(path)
        lock_fd = take_lock(path)
        try:
            return cls(path, lock_fd, _load_identity(path, name))
        except BaseException:
            os.close(lock_fd)
            raise

    def close(self) -> None:
        """Release the lock. The directory's content is kept."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def next_incarnation(self) -> Incarnation:
        """Durably increment the incarnation number and return it.

        Must be called before the new incarnation sends its first message.
        """
        last = 0
        data = self._read(INCARNATION)
        if data is not None:
            text = data.decode("ascii", errors="replace").strip()
            if not re.fullmatch(r"[0-9]{1,18}", text):
                raise damaged_file_error(self.path / INCARNATION, "not a number")
            last = int(text)
        self._reserve.write_file(self.path / INCARNATION, f"{last + 1}\n".encode())
        self._reserve.fill()
        return Incarnation(last + 1)

    def cluster(self) -> ClusterRecord | None:
        """Return the record of this node's cluster, or None if it is not in a cluster."""
        return read_cluster(self.path)

    def write_cluster(self, record: ClusterRecord, credentials: Credentials | None) -> None:
        """Store the cluster record and credentials, replacing those of any previous cluster."""
        self._remove(CONSENSUS_STATE)
        credential_files = {
            CERTIFICATE: credentials and credentials.certificate,
            AUTHORITY: credentials and credentials.authority,
            AUTHORITY_KEY: credentials and credentials.authority_key,
        }
        for name, data in credential_files.items():
            if data:
                self._write(name, data)
            else:
                self._remove(name)
        self.update_cluster(record)

    def update_cluster(self, record: ClusterRecord) -> None:
        """Replace the record of the current cluster, and keep the consensus state."""
        self._write_json(CLUSTER, record)

    def clear_cluster(self) -> None:
        """Delete the cluster's state. The node keeps its identity and incarnation number."""
        for path in secondary_directories(self.path):
            StateDir(path, -1, self.identity).clear_cluster()  # this node's lock covers them
        # Remove the cluster record last. A crash in between then leaves a node that knows its
        # cluster and asks to rejoin, never one that has votes but no cluster record.
        for name in (
            PROGRAM_PERMISSION, INVITES, EVICTED, KNOWN_NODES, CONSENSUS_STATE, AUTHORITY_KEY,
            AUTHORITY, CERTIFICATE, CLUSTER,
        ):  # fmt: skip
            self._remove(name)

    def node_key(self) -> bytes:
        """Return the node's private key, as PEM."""
        key = self._read_key(NODE_KEY)
        if key is None:
            raise damaged_file_error(self.path / NODE_KEY, "it is missing")
        return key

    def authority(self) -> tuple[bytes, bytes] | None:
        """Return the cluster CA's certificate and key as PEM, or None if either is missing."""
        certificate, key = self._read(AUTHORITY), self._read_key(AUTHORITY_KEY)
        return None if certificate is None or key is None else (certificate, key)

    def check_keys(self) -> None:
        """Detect truncated key files early, since a key may go unused for weeks.

        This check avoids importing ``cryptography``, which takes 0.3 s. Keys are fully validated
        when they are used.

        Raises:
            StateDirError: a key file is truncated.
        """
        for name in (NODE_KEY, AUTHORITY_KEY):
            key = self._read(name)
            if key is not None and not key.rstrip().endswith(_KEY_END):
                raise damaged_file_error(self.path / name, _NO_KEY)

    def consensus_state(self) -> DurableState | None:
        """Return the durable consensus state, or None if none was persisted."""
        return self._read_record(CONSENSUS_STATE, _CONSENSUS_MAGIC, DurableState)

    def write_consensus_state(self, durable: DurableState) -> None:
        """Durably write the consensus state, using the reserved space if the disk is full."""
        data = _encode_record(_CONSENSUS_MAGIC, durable)
        self._reserve.write_file(self.path / CONSENSUS_STATE, data)

    def history(self) -> JobHistory | None:
        """Return the job history, or None if none was written."""
        return read_history(self.path)

    def write_history(self, history: JobHistory) -> None:
        """Durably replace the job history."""
        self._write(HISTORY, _encode_record(_HISTORY_MAGIC, history))

    def invites(self) -> tuple[Invite, ...]:
        """Return the issued invitations."""
        found = self._read_json(INVITES, Invites)
        return () if found is None else found.invites

    def write_invites(self, invites: tuple[Invite, ...]) -> None:
        """Replace the invitations."""
        self._write_json(INVITES, Invites(SCHEMA, invites))

    def evicted(self) -> tuple[NodeId, ...]:
        """Return the nodes that were evicted from the cluster."""
        found = self._read_json(EVICTED, EvictedNodes)
        return () if found is None else found.nodes

    def write_evicted(self, nodes: tuple[NodeId, ...]) -> None:
        """Replace the list of evicted nodes."""
        self._write_json(EVICTED, EvictedNodes(SCHEMA, nodes))

    def known_nodes(self) -> dict[NodeId, str]:
        """Return the names of present and former members."""
        found = self._read_json(KNOWN_NODES, NodeNames)
        return {} if found is None else found.names

    def write_known_nodes(self, names: dict[NodeId, str]) -> None:
        """Replace those names."""
        self._write_json(KNOWN_NODES, NodeNames(SCHEMA, names))

    def _read_record(self, name: str, magic: bytes, kind: type[RecordT]) -> RecordT | None:
        return _read_record(self.path / name, magic, kind)

    def _read_json(self, name: str, kind: type[StructT]) -> StructT | None:
        data = self._read(name)
        return None if data is None else _parse_json(self.path / name, data, kind)

    def _write_json(self, name: str, value: msgspec.Struct) -> None:
        self._write(name, _format_json(value))

    def _read(self, name: str) -> bytes | None:
        return read_file(self.path / name)

    def _read_key(self, name: str) -> bytes | None:
        from greedw_daemon.security.certificates import public_key_of  # noqa: PLC0415 - slow import

        key = self._read(name)
        try:
            if key is not None:
                public_key_of(key)
        except (TypeError, ValueError) as error:
            raise damaged_file_error(self.path / name, _NO_KEY) from error
        return key

    def _write(self, name: str, data: bytes) -> None:
        write_file(self.path / name, data)

    def _remove(self, name: str) -> None:
        path = self.path / name
        try:
            path.unlink(missing_ok=True)
            sync_directory(self.path)
        except OSError as error:
            raise StateDirError(f"cannot remove {path}: {error.strerror}") from error


def read_cluster(directory: Path) -> ClusterRecord | None:
    """Return a directory's cluster record, if any, without taking its lock."""
    data = read_file(directory / CLUSTER)
    return None if data is None else _parse_json(directory / CLUSTER, data, ClusterRecord)


def secondary_directory(primary: Path, number: int) -> Path:
    """Return the state directory of a secondary node."""
    return primary / SECONDARIES / str(number)


def secondary_directories(primary: Path) -> list[Path]:
    """Return the state directories of all secondary nodes that a node has ever started."""
    return sorted(path.parent for path in primary.glob(f"{SECONDARIES}/*/{IDENTITY}"))


def machine_directory(directory: Path) -> Path:
    """Return the primary node's state directory, given its own or that of a secondary node."""
    outer = directory.parent.parent
    return (
        outer if directory.parent.name == SECONDARIES and (outer / IDENTITY).exists() else directory
    )


def machine_nodes(directory: Path) -> dict[NodeId, Path]:
    """Return the state directories of a node's primary node and of all its secondary nodes."""
    primary = machine_directory(directory)
    files = (path / IDENTITY for path in (primary, *secondary_directories(primary)))
    return {
        _parse_json(file, data, Identity).node: file.parent
        for file in files
        if (data := read_file(file)) is not None
    }


def default_name() -> str:
    """Return the node name to use without ``--name``: the sanitized short host name."""
    return clean_name(socket.gethostname().split(".")[0]) or "node"


def clean_name(text: str) -> str:
    """Return ``text`` without characters that would break a line, a column or a terminal."""
    return re.sub(r"[^\w.+-]+", "-", text).strip("-")[:NAME_CHARS_MAX]


def _prepare_directory(path: Path) -> None:
    """Create the directory or check that the existing one is usable, and set mode 0700."""
    try:
        path.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        if not path.is_dir():
            raise StateDirError(
                f"{path} is not a directory", hint="choose another one: --state-dir DIR"
            ) from None
    except OSError as error:
        raise StateDirError(
            f"cannot create the state directory {path}: {error.strerror}",
            hint="choose one that you can write to: --state-dir DIR or GREEDW_STATE_DIR",
        ) from error
    path_stat = path.stat()
    if path_stat.st_uid != os.geteuid() and os.geteuid() != 0:
        raise StateDirError(
            f"the state directory {path} belongs to another user (uid {path_stat.st_uid})",
            hint="run as that user, or choose another directory: --state-dir DIR",
        )
    if path_stat.st_mode & stat.S_ISVTX:
        raise StateDirError(
            f"{path} is shared with other users (sticky bit), but a state directory contains "
            "secrets",
            hint=f"choose a dedicated directory: --state-dir {shell_word(str(path / 'greedw'))}",
        )
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
        raise StateDirError(
            f"the state directory {path} is not writable",
            hint=f"chmod u+rwx {shell_word(str(path))}",
        )
    names = set(os.listdir(path))
    if IDENTITY not in names and names - _ALLOWED_BEFORE_IDENTITY:
        # Mode 0700 would lock out the other users of a directory such as /srv or a home directory.
        raise StateDirError(
            f"{path} is not empty and is not a node's state directory",
            hint="choose a new or an empty directory: "
            f"--state-dir {shell_word(str(path / 'greedw'))}",
        )
    if stat.S_IMODE(path_stat.st_mode) != 0o700:
        try:
            path.chmod(0o700)
        except OSError as error:
            raise StateDirError(
                f"cannot restrict the permissions of the state directory {path}: {error.strerror}"
            ) from error


def _load_identity(path: Path, name: str | None) -> Identity:
    """Read or create the node's identity, and rename the node if ``name`` is given."""
    file = path / IDENTITY
    data = read_file(file)
    identity = None if data is None else _parse_json(file, data, Identity)
    if identity is None:
        identity = Identity(SCHEMA, _create_node_key(path), name or default_name())
    elif name is None or name == identity.name:
        return identity
    else:
        identity = Identity(SCHEMA, identity.node, name)
    write_file(file, _format_json(identity))
    return identity


def _create_node_key(path: Path) -> NodeId:
    """Generate and store the node's key, and return the node id derived from it."""
    # Imported lazily: the import takes 0.3 s, and many commands need no key.
    from greedw_daemon.security.certificates import id_of_key, make_key, public_key_of  # noqa: PLC0415

    key = make_key()
    write_file(path / NODE_KEY, key)
    return NodeId(id_of_key(public_key_of(key)))


def _parse_json(path: Path, data: bytes, kind: type[StructT]) -> StructT:
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise damaged_file_error(path, str(error)) from error


def _format_json(value: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"


def read_history(state_dir: Path) -> JobHistory | None:
    """Return the job history without locking the directory; raises StateDirError."""
    return _read_record(state_dir / HISTORY, _HISTORY_MAGIC, JobHistory)


def _read_record(path: Path, magic: bytes, kind: type[RecordT]) -> RecordT | None:
    data = read_file(path)
    if data is None:
        return None
    head, body = len(magic), len(magic) + DIGEST_BYTES
    if data[:head] != magic or data[head:body] != _checksum(data[body:]):
        raise damaged_file_error(path, "its checksum does not match")
    try:
        return unpack_stored(data[body:], kind)
    except MalformedMessageError as error:
        raise damaged_file_error(path, str(error)) from error


def _encode_record(magic: bytes, record: Record) -> bytes:
    """Serialize a record in the file format: magic, checksum, packed body."""
    body = pack(record)
    return magic + _checksum(body) + body


def _checksum(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()

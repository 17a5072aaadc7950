"""A simulated disk that distinguishes written from synced data and can lose power.

It gives only the ordering guarantees of a real file system:

1. A file's content is durable once the file is synced. Before that, a power loss may leave it
   complete, truncated or missing.
2. A directory entry (of a new file, or after a rename) is durable once the directory is synced.
   Before that, each entry survives a power loss or not, independently of the others.
3. A process crash without a power loss loses no written data.

The disk stores the node's durable record and its checkpoints. A checkpoint is a directory with a
state file and a manifest. It is valid if both files are complete and the manifest has the state's
digest.
"""

import random
from dataclasses import dataclass, field

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.ids import EntryIndex, JobId, LineageId, StateDigest

Content = DurableState | Checkpoint | StateDigest
"""Content of a file. A state is represented by its digest."""

DURABLE_NAME = "durable"
STATE_FILE = "state"
MANIFEST_FILE = "manifest"


class DiskFullError(Exception):
    """A write failed because the disk is full."""


@dataclass(slots=True)
class _File:
    """A file. Its content is None if a power loss tore the write."""

    content: Content | None
    synced: bool = False


@dataclass(slots=True)
class _DirectoryEntry:
    """An entry of the disk's only directory. ``synced_files`` is its last synced target."""

    files: dict[str, _File]
    synced: bool = False
    synced_files: dict[str, _File] | None = None
    sequence: int = 0
    """Sequence number of the rename that created the entry; a later rename has a higher one."""


@dataclass(slots=True)
class Disk:
    """Storage that outlives the process.

    ``incarnation`` is synced before the process sends its first message.
    """

    incarnation: int = 0
    full: bool = False
    queued_jobs: set[JobId] = field(default_factory=set[JobId])
    """The queued jobs whose files are stored and synced."""

    _entries: dict[str, _DirectoryEntry] = field(default_factory=dict[str, _DirectoryEntry])
    _removed: dict[str, _DirectoryEntry] = field(default_factory=dict[str, _DirectoryEntry])
    _sequence: int = 0

    # -- writing -------------------------------------------------------------------------------

    def write(self, name: str, file: str, content: Content) -> None:
        """Write a file under a new or existing directory entry, without syncing it.

        Raises:
            DiskFullError: the disk is full; the previous content is unchanged.
        """
        if self.full:
            raise DiskFullError
        entry = self._entries.setdefault(name, _DirectoryEntry({}))
        entry.files[file] = _File(content)

    def sync(self, name: str, file: str) -> None:
        """Make a file's content durable."""
        self._entries[name].files[file].synced = True

    def rename(self, name: str, to: str) -> None:
        """Rename a directory entry, replacing any entry with the target name."""
        entry = self._entries.pop(name)
        old = self._entries.get(to)
        synced_files = None if old is None else (old.files if old.synced else old.synced_files)
        self._sequence += 1
        self._entries[to] = _DirectoryEntry(
            entry.files, synced=False, synced_files=synced_files, sequence=self._sequence
        )

    def remove(self, name: str) -> None:
        """Remove a directory entry. It may reappear after a power loss."""
        entry = self._entries.pop(name, None)
        if entry is not None and entry.synced:
            self._removed[name] = entry

    def sync_directory(self) -> None:
        """Make all directory entries durable in their current state."""
        self._removed.clear()
        for entry in self._entries.values():
            entry.synced, entry.synced_files = True, None

    # -- power loss ----------------------------------------------------------------------------

    def lose_power(self, rng: random.Random) -> None:
        """Keep all synced data, and a random subset of the unsynced changes."""
        for name in sorted(self._removed):
            if name not in self._entries and rng.random() < 0.5:
                self._entries[name] = self._removed[name]
        self._removed.clear()
        for name in sorted(self._entries):
            entry = self._entries[name]
            if not entry.synced and rng.random() < 0.5:
                if entry.synced_files is None:
                    del self._entries[name]
                    continue
                entry.files = entry.synced_files
            for file in sorted(entry.files):
                self._tear(entry, file, rng)
            entry.synced, entry.synced_files = True, None

    @staticmethod
    def _tear(entry: _DirectoryEntry, file: str, rng: random.Random) -> None:
        written = entry.files[file]
        if written.synced:
            return
        chance = rng.random()
        if chance < 0.3:
            del entry.files[file]
        elif chance < 0.7:
            entry.files[file] = _File(None, synced=True)
        else:
            written.synced = True

    # -- reading -------------------------------------------------------------------------------

    @property
    def durable(self) -> DurableState | None:
        """The durable record, or None if none was written yet."""
        found = self._entries.get(DURABLE_NAME)
        if found is None:
            return None
        file = found.files.get(DURABLE_NAME)
        content = None if file is None else file.content
        assert isinstance(content, DurableState), (
            "the durable record is torn because it was not synced"
        )
        return content

    @durable.setter
    def durable(self, durable: DurableState) -> None:
        """Replace the record atomically, as the daemon does: write, sync, rename, sync."""
        temporary = f"{DURABLE_NAME}.new"
        was_full, self.full = self.full, False  # the daemon reserves a block for this record
        self.write(temporary, DURABLE_NAME, durable)
        self.full = was_full
        self.sync(temporary, DURABLE_NAME)
        self.rename(temporary, DURABLE_NAME)
        entry = self._entries[DURABLE_NAME]
        entry.synced, entry.synced_files = True, None

    def checkpoints(self) -> list[tuple[str, Checkpoint]]:
        """Return the valid checkpoints with their names, most recently written first."""
        found: list[tuple[int, str, Checkpoint]] = []
        for name, entry in self._entries.items():
            content = _valid_checkpoint(entry.files)
            if content is not None and not name.endswith(".new"):
                found.append((entry.sequence, name, content))
        found.sort(key=lambda item: item[:2], reverse=True)
        return [(name, checkpoint) for _, name, checkpoint in found]

    def newest_checkpoint(self, lineage: LineageId) -> Checkpoint | None:
        """Return the newest valid checkpoint of a lineage."""
        candidates = (
            checkpoint for _, checkpoint in self.checkpoints() if checkpoint.lineage == lineage
        )
        return max(candidates, key=lambda checkpoint: checkpoint.index, default=None)

    def has_state(self, state: StateDigest) -> bool:
        """Return whether a valid checkpoint contains this state."""
        return any(c.state == state for _, c in self.checkpoints())

    def newest_durable_index(self) -> EntryIndex | None:
        """Return the index of the newest checkpoint that would survive any power loss now."""
        indices = [
            checkpoint.index
            for name, entry in self._entries.items()
            if not name.endswith(".new")
            and (files := entry.files if entry.synced else entry.synced_files) is not None
            and all(file.synced for file in files.values())
            and (checkpoint := _valid_checkpoint(files)) is not None
        ]
        return max(indices, default=None)

    def temporary_names(self) -> list[str]:
        """Return the names of temporary entries left by unfinished writes."""
        return sorted(name for name in self._entries if name.endswith(".new"))


def _valid_checkpoint(files: dict[str, _File]) -> Checkpoint | None:
    """Return the checkpoint in ``files`` if state and manifest are complete and match."""
    manifest, state = files.get(MANIFEST_FILE), files.get(STATE_FILE)
    if manifest is None or state is None:
        return None
    content = manifest.content
    matches = isinstance(content, Checkpoint) and state.content == content.state
    return content if isinstance(content, Checkpoint) and matches else None

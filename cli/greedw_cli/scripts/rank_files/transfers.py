"""A rank's requests to the origin. All methods raise OSError for a refusal, and DaemonError."""

import errno
import hashlib
import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from greedw_cli.scripts.rank_files import records
from greedw_cli.scripts.rank_files.batches import POLL_S
from greedw_cli.scripts.rank_files.paths import PrivatePathError, digest_of
from greedw_cli.scripts.rank_files.records import (
    CHUNK_BYTES,
    OriginEntry,
    OriginReply,
    Request,
)
from greedw_daemon.ranks.protocol import FILE_REQUESTS_MAX
from greedw_p2p.disk_limit import require_room
from greedw_p2p.record import pack, unpack

_ATTEMPTS_MAX: Final = 5
_HEADER_BYTES: Final = 3
"""The encoded length of a path."""


class Content(NamedTuple):
    """The size and hash of a delivered file."""

    size: int = 0
    digest: bytes = b""


class Origin:
    """The user's machine, as the other ranks see it."""

    def __init__(self, ask: Callable[[Sequence[bytes]], Sequence[bytes]]) -> None:
        self._ask = ask

    def call(self, request: Request) -> OriginReply:
        """Return the reply to one request."""
        return next(self._replies([request]))

    def call_after_batches(self, request: records.ReadChunk | records.Create) -> OriginReply:
        """Return the reply when no other rank's batch has the path. It ends with its rank."""
        while (reply := self.call(request)).is_pending:
            time.sleep(POLL_S)
        return reply

    def listings(self, directories: Iterable[str]) -> dict[str, dict[str, OriginEntry]]:
        """Return the entries of directories, in the origin's order."""
        found = {directory: dict[str, OriginEntry]() for directory in directories}
        pending, is_first = list(found), True
        while pending:
            asked, pending = pending, list[str]()
            requests = [records.List(os.fsencode(one), is_first) for one in asked]
            for directory, reply in zip(asked, self._replies(requests), strict=True):
                found[directory] |= {os.fsdecode(n): e for n, e in reply.entries.items() if e}
                pending += [directory] * reply.has_more
            is_first = False
        return found

    def has_prefix(self, path: str, local: str, size: int) -> bool:
        """Return whether the origin's file starts with the first bytes of a local one."""
        return self.call(records.Digest(os.fsencode(path), size)).data == digest_of(local, size)

    def download(self, path: str, target: Path, start: int = 0) -> None:
        """Copy a file from an offset on. A transfer starts again if the file is replaced."""
        for _ in range(_ATTEMPTS_MAX):
            first = self.call_after_batches(records.ReadChunk(name := os.fsencode(path), start))
            require_room(target, max(first.size - start, 0))
            offsets = range(start + CHUNK_BYTES, first.size, CHUNK_BYTES)
            with target.open("wb") as file:
                file.write(first.data)
                for reply in self._replies(records.ReadChunk(name, offset) for offset in offsets):
                    if reply.is_pending or reply.inode != first.inode or reply.size < first.size:
                        break
                    file.write(reply.data)
                else:
                    return
        raise OSError(errno.EBUSY, "the file keeps changing; read it after a barrier")

    @contextmanager
    def batch(self, paths: Iterable[str]) -> Generator[None]:
        """Let the block's changes of some paths appear at once."""
        parts, nbytes = [list[bytes]()], 0
        for name in map(os.fsencode, paths):
            if (nbytes := nbytes + len(name) + _HEADER_BYTES) > CHUNK_BYTES:
                parts.append([])
                nbytes = len(name) + _HEADER_BYTES
            parts[-1].append(name)
        try:
            all(self._replies(records.Announce(b"/", tuple(part)) for part in parts))
            yield
        finally:
            self.call(records.Announce(b"/", ()))

    def upload(
        self,
        path: str,
        source: str,
        sent: Content,
        base: bytes | None,
        collectives: int,
        *,
        mtime_ns: int,
        identity: bytes = b"",
        is_append: bool = False,
    ) -> tuple[OriginReply, Content]:
        """Deliver a file, without the bytes that the origin has from ``sent`` or from rank 0.

        ``is_append`` applies only if the file still starts with ``sent``.
        """
        with open(source, "rb") as file:
            hashed = hashlib.sha256()
            while part := file.read(min(CHUNK_BYTES, sent.size - file.tell())):
                hashed.update(part)
            kept = sent.size if hashed.digest() == sent.digest else 0
            digest = hashlib.file_digest(file, lambda: hashed).digest()
            size, name = file.tell(), os.fsencode(path)

            def chunk(offset: int) -> bytes:
                # If the file has shrunk meanwhile, its next delivery corrects the padding.
                nbytes = min(CHUNK_BYTES, size - offset)
                return os.pread(file.fileno(), nbytes, offset).ljust(nbytes, b"\0")

            tail = chunk(kept) if size - kept <= CHUNK_BYTES else b""
            is_append = is_append and kept == sent.size
            commit = records.DeliverFile(
                name, size, digest, kept, tail, base, collectives, mtime_ns, identity, is_append
            )
            for _ in range(_ATTEMPTS_MAX):
                if not (reply := self.call(commit)).has_more:
                    return reply, Content(size, digest)
                offsets = range(kept := reply.size, size, CHUNK_BYTES)
                all(self._replies(records.WriteChunk(name, n - kept, chunk(n)) for n in offsets))
                commit = msgspec.structs.replace(
                    commit, kept=kept, tail=b"", is_append=is_append and kept == sent.size
                )
        raise OSError(errno.EBUSY, "the file keeps changing on the user's machine")

    def _replies(self, requests: Iterable[Request]) -> Iterator[OriginReply]:
        payloads = map(pack, requests)
        while batch := list(islice(payloads, FILE_REQUESTS_MAX)):
            for payload in self._ask(batch):
                if (reply := unpack(payload, OriginReply)).errno:
                    kind = PrivatePathError if reply.is_private else OSError
                    raise kind(reply.errno, os.fsdecode(reply.problem))
                yield reply

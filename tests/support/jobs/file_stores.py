"""File stores that are connected to each other, and their entries."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.network.content import ContentClient
from greedw_daemon.store.entries import (
    PACKED,
    RELEASED,
    Entry,
    Kind,
    data_entry,
    list_entries,
    model_entry,
    program_entry,
    script_entry,
)
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.store.local import LocalStore
from greedw_p2p.ids import NodeId
from tests.daemon.jobs.conftest import OTHER

PROGRAM: Final = b"p" * 16
RESULTS: Final = script_entry("job-1")


class Machine:
    """A file store that is connected to the stores of ``peers``."""

    def __init__(self, path: Path, *peers: "Machine") -> None:
        path.mkdir(exist_ok=True)
        self.limits = DataLimits(10**6, 0, 100)
        self.reply: Callable[..., None] = lambda *_: None
        self.after_part: Callable[[], object] = lambda: None
        self._peers = {NodeId(peer.store.name): peer for peer in peers}
        self.store: FileStore = FileStore(
            path,
            path.name,
            lambda: self.limits,
            fetch=self.fetch,
            send=lambda _, message, body: self.reply(OTHER, message, body),
            peers=lambda: self._peers,
        )

    async def fetch(self, holder: NodeId, key: bytes, target: memoryview, **options: Any) -> None:
        peer = self._peers[holder]
        client = ContentClient(lambda to, request, _: peer.store.server.handle_request(to, request))
        peer.reply = client.handle_piece
        await client.fetch(OTHER, key, target, **options)
        self.after_part()


def stored(store: LocalStore) -> set[Entry]:
    return set(list_entries(store.state_dir, *Kind))


def add_job(store: LocalStore, program: bytes = PROGRAM, job: str = "job-1") -> None:
    store.put(program_entry(program), PACKED, b"program")
    store.put(model_entry(program, job), "", b"model")
    store.put(data_entry(program), "manifest", b"")
    store.put(script_entry(job), RELEASED, b"3")

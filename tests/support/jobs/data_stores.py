"""Data stores that fetch a program's data from each other."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.datasets.program_data import ProgramData
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.network.content import ContentClient
from greedw_daemon.store.file_store import FileStore
from greedw_p2p.cluster.node.effects import FetchData
from greedw_p2p.cluster.node.events import DataMissing, DataNotFetched, Event
from greedw_p2p.compute.shipping.manifest import DataManifest
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.record import digest, pack
from tests.daemon.jobs.conftest import OTHER

JOB: Final = JobId("job-1")


class Machine:
    """A data store with its server and resolver. It fetches from ``sources``, one after another."""

    def __init__(self, state_dir: Path, *sources: "Machine") -> None:
        state_dir.mkdir(exist_ok=True)
        self.state_dir, self.sources = state_dir, list(sources)
        self.limits = DataLimits(10**9, 0, 10**6)
        self.received_bytes = 0
        self.uploaded_bytes = 0
        self.bytes_until_failure = 10**9
        """Bytes that this machine serves before its connections fail."""

        self.failures: list[DataNotFetched] = []
        self.reply: Callable[..., None] = lambda *_: None
        self.store = FileStore(
            state_dir,
            state_dir.name,
            lambda: self.limits,
            fetch=self._fetch,
            send=lambda _, message, body: self.reply(OTHER, message, body),
            peers=list,
        )
        self._client = ContentClient(self._request)
        self.resolver = DataSetResolver(self.store, self._fetch, self._post, is_busy=lambda: False)

    def data(self, manifest: DataManifest) -> ProgramData:
        program = ContentDigest(digest(manifest))
        directory = self.state_dir / "programs" / program.hex() / "files"
        directory.mkdir(parents=True, exist_ok=True)
        return ProgramData(program, pack(manifest), directory)

    async def upload(self, files: Mapping[str, bytes], *modified: str) -> DataManifest:
        origin = self.state_dir.with_name("origin")
        for name, content in files.items():
            (origin / name).parent.mkdir(parents=True, exist_ok=True)
            (origin / name).write_bytes(content)
        manifest = DataManifest.create(origin.joinpath, files, ["nothing/here"], modified)
        stream = b"".join(dict.fromkeys(files[name] for name in sorted(files)))
        data = self.data(manifest)
        ranges = await self.resolver.begin_upload(data)
        missing = b"".join(stream[start:][:nbytes] for start, nbytes in ranges)
        self.uploaded_bytes += len(missing)
        for start in range(0, len(missing), 150_000):
            await self.resolver.continue_upload(data.program, start, missing[start:][:150_000])
        self.resolver.end_upload(data.program)
        return manifest

    async def provide(self, manifest: DataManifest) -> dict[str, bytes]:
        """Start and end a job, and return the files of its working directory."""
        data = self.data(manifest)
        try:
            await self.resolver.provide_program_data(JOB, data, OTHER.node)
        finally:
            self.resolver.withdraw(JOB)
        return files_in(data.directory)

    def largest_pack(self) -> Path:
        return max(self.state_dir.glob("data/*/pack"), key=lambda path: path.stat().st_size)

    def _post(self, event: Event) -> None:
        if isinstance(event, DataNotFetched):
            self.failures.append(event)
            del self.sources[0]
        if isinstance(event, DataMissing | DataNotFetched):
            holder = OTHER.node if self.sources else None
            self.resolver.handle_fetch_request(FetchData(JOB, holder, "no source is left"))

    async def _fetch(self, _holder: NodeId, key: bytes, target: memoryview, **options: Any) -> None:
        source = self.sources[0]
        source.bytes_until_failure -= len(target)
        if source.bytes_until_failure < 0:
            raise PeerError("the connection ended")
        source.reply = self._client.handle_piece
        await self._client.fetch(OTHER, key, target, **options)
        self.received_bytes += len(target)

    def _request(self, _to: object, request: Any, _body: bytes) -> None:
        assert self.sources[0].store.server.handle_request(OTHER, request)


def files_in(directory: Path) -> dict[str, bytes]:
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def damage(path: Path) -> None:
    with path.open("r+b") as file:
        file.write(b"damage")

"""Fetching, verifying, storing and serving the data of a job."""

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pytest

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.datasets.server import DataServer
from greedw_daemon.datasets.store import DataStore
from greedw_daemon.store import download
from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.ids import ContentDigest, JobId, MemberId
from greedw_p2p.jobs.data_files import (
    LISTING_BYTES,
    DataFile,
    DataListing,
    file_key,
    list_data_files,
    listing_key,
    pack_listing,
    unpack_listing,
)
from greedw_p2p.jobs.job import DataSetInfo, check_data
from greedw_p2p.jobs.registry import open_data
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import FetchData
from greedw_p2p.node.events import DataMissing, DataNotFetched, DataProgress, DataWaitEnded
from greedw_p2p.wire.messages import Bytes, GetBytes

from .conftest import HOLDER, OTHER, FakeNode, run

EDGES: Final = "".join(f"{n}\t{n * 7 % 100_000}\n" for n in range(100_000)).encode()
DIGEST: Final = ContentDigest(b"d" * 16)


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:  # pyright: ignore[reportUnusedFunction]
    monkeypatch.setattr(download, "PART_BYTES_MIN", 64 * 1024)


def job_on(path: Path) -> JobSpec:
    """Return a PageRank job as submitted on a machine that has the graph at ``path``."""
    facts = open_data("pagerank", str(path))
    return JobSpec(
        id=JobId("ranks-1"),
        kind="pagerank",
        data_dir="/nowhere/edges.txt",
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=0,
        epochs=1,
        batch=facts.samples,
        learning_rate=1.0,
        momentum=0.0,
        seed=0,
        payload_bytes=facts.payload_bytes,
    )


def served_content(spec: JobSpec, path: Path) -> dict[bytes, bytes]:
    """Return the content served by a member that has the job's data at ``path``."""
    listing, paths = list_data_files(spec.kind, str(path))
    files = {file_key(spec.data_digest, f): paths[f.name].read_bytes() for f in listing.files}
    return {listing_key(spec.data_digest): pack_listing(listing), **files}


async def open_job_data(node: FakeNode, spec: JobSpec) -> DataSetInfo:
    """Read the job's data as a worker does."""

    async def read() -> DataSetInfo:
        found = open_data(spec.kind, node.data_sets.localize_spec(spec).data_dir)
        check_data(spec, found)
        return found

    return await node.data_sets.open_with_data(spec, HOLDER, read)


def test_fetch_resumes_from_another_member_and_the_next_job_reuses_the_copy(
    tmp_path: Path,
) -> None:
    (tmp_path / "edges").write_bytes(EDGES)
    spec = job_on(tmp_path / "edges")

    async def main() -> None:
        node = FakeNode(tmp_path / "state")
        node.contents = served_content(spec, tmp_path / "edges")
        opening = asyncio.ensure_future(open_job_data(node, spec))
        missing = await node.next(DataMissing)
        assert (missing.job, missing.holder) == (spec.id, HOLDER)
        assert "/nowhere/edges.txt" in missing.reason
        node.data_sets.handle_fetch_request(FetchData(spec.id, HOLDER))
        await node.until(lambda: len(node.fetches) == 3)  # the listing and the first parts
        contents, node.contents = node.contents, {}
        failed = await node.next(DataNotFetched)
        assert (failed.holder, failed.is_wrong) == (HOLDER, False)

        node.contents = contents
        node.data_sets.handle_fetch_request(FetchData(spec.id, OTHER.node))
        again = await node.next(DataProgress)
        assert again.received_bytes > 0
        assert again.nbytes == len(EDGES)
        assert (await opening).digest == spec.data_digest
        assert (await node.next(DataWaitEnded)).job == spec.id

        node.data_sets.withdraw(spec.id)
        fetched = len(node.fetches)
        following = msgspec.structs.replace(spec, id=JobId("ranks-2"))
        assert (await open_job_data(node, following)).digest == spec.data_digest
        assert len(node.fetches) == fetched
        await close(node)

    run(main())


def test_wrong_data_is_discarded_and_its_holder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "edges").write_bytes(EDGES)
    (tmp_path / "changed").write_bytes(EDGES.replace(b"7\t49\n", b"7\t50\n"))
    spec = job_on(tmp_path / "edges")

    async def main() -> None:
        node = FakeNode(tmp_path / "state")
        node.contents = served_content(spec, tmp_path / "changed")
        opening = asyncio.ensure_future(open_job_data(node, spec))
        await node.next(DataMissing)
        node.data_sets.handle_fetch_request(FetchData(spec.id, HOLDER))
        failed = await node.next(DataNotFetched)
        assert (failed.holder, failed.is_wrong) == (HOLDER, True)
        assert "is not the job's" in failed.reason
        assert list((tmp_path / "state" / "data").iterdir()) == []

        node.data_sets.handle_fetch_request(FetchData(spec.id, None, "lab: it has other data"))
        with pytest.raises(DataSetError) as refused:
            await opening
        assert "/nowhere/edges.txt" in str(refused.value)
        assert "no member provides the data: lab: it has other data" in str(refused.value)
        await close(node)

    run(main())


async def close(node: FakeNode) -> None:
    await node.data_sets.close()
    await node.data_plane.close()


# -- disk storage ----------------------------------------------------------------------------------


class Usage(NamedTuple):
    free: int


class Disk:
    """A data store on a simulated, otherwise empty disk of ``nbytes`` bytes."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, nbytes: int) -> None:
        self.folder, self.nbytes = folder, nbytes
        self.limits = DataLimits(10**6, 0, 100)
        self.store = DataStore(folder, "lab-2", lambda: self.limits)
        monkeypatch.setattr(shutil, "disk_usage", self._usage)

    def add_data_set(self, number: int, nbytes: int, *, age_s: int = 0) -> ContentDigest:
        """Store a data set that was last used ``age_s`` seconds ago."""
        digest = ContentDigest(bytes([number]) * 16)
        file = DataFile("data", nbytes)
        listing = DataListing(False, (file,))
        assert self.store.begin(digest, listing, ()) == {file: 0}
        self.store.write(digest, file, 0, memoryview(bytes(nbytes)))
        self.store.complete(digest, listing)
        whole = self.folder / "data" / digest.hex() / "whole"
        used_s = whole.stat().st_mtime - age_s
        os.utime(whole, (used_s, used_s))
        return digest

    def _usage(self, _path: Path) -> Usage:
        files = [path for path in self.folder.rglob("*") if path.is_file()]
        return Usage(self.nbytes - sum(path.stat().st_size for path in files))


def test_least_recently_used_data_is_evicted_and_expired_data_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(tmp_path, monkeypatch, 500_000)
    used, oldest, newer = (
        disk.add_data_set(n, 100_000, age_s=age) for n, age in ((1, 50), (2, 40), (3, 5))
    )
    disk.store.begin(DIGEST, DataListing(False, (DataFile("data", 200_000),)), (used,))
    assert [bool(disk.store.find(data)) for data in (used, oldest, newer)] == [True, False, True]

    disk.limits = DataLimits(10**6, 0, 0)
    disk.store.clean((used,))
    assert [bool(disk.store.find(data)) for data in (used, newer)] == [True, False]


def test_store_enforces_the_size_limit_and_the_free_disk_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(tmp_path, monkeypatch, 500_000)
    listing = DataListing(False, (DataFile("data", 300_000),))
    for limits, message in (
        (DataLimits(200_000, 0, 100), "300 kB, but lab-2 accepts at most 200 kB per job"),
        (DataLimits(0, 0, 100), "300 kB, but lab-2 accepts no data from other members"),
        (DataLimits(10**6, 250_000, 100), "250 kB must stay free"),
    ):
        disk.limits = limits
        with pytest.raises(DataSetError, match=message) as refused:
            disk.store.begin(DIGEST, listing, ())
        assert "lab-2" in str(refused.value)
        assert "greedwd --" in refused.value.hint
    # Other processes may fill the disk during the transfer.
    disk.limits = DataLimits(10**6, 100_000, 100)
    disk.store.begin(DIGEST, listing, ())
    (tmp_path / "other").write_bytes(bytes(200_000))
    with pytest.raises(DataSetError, match="no room"):
        disk.store.write(DIGEST, listing.files[0], 0, memoryview(bytes(250_000)))


def test_full_digest_of_different_data_at_a_jobs_path_is_not_revealed(tmp_path: Path) -> None:
    """With the digest, a member could start a job on that data and fetch the file."""
    (tmp_path / "edges").write_bytes(EDGES)
    (tmp_path / "private").write_bytes(EDGES[:1000])
    found = open_data("pagerank", str(tmp_path / "private"))
    with pytest.raises(DataSetError, match="is not the job's") as refused:
        check_data(job_on(tmp_path / "edges"), found)
    assert found.digest.hex()[:8] in str(refused.value)
    assert found.digest.hex()[:9] not in str(refused.value)


# -- serving data to peers -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("mnist-2nn", ["../images-idx3-ubyte"]),
        ("mnist-2nn", ["/etc/train-images-idx3-ubyte"]),
        ("mnist-2nn", ["authorized_keys"]),
        ("text-cnn", ["train.tsv", "../train.tsv"]),
        ("text-cnn", ["train.tsv", "train.tsv"]),
        ("text-cnn", ["train.tsv\n"]),
        ("pagerank", ["edges.txt"]),
    ],
)
def test_listing_with_unexpected_file_names_is_rejected(kind: str, names: list[str]) -> None:
    files = tuple(DataFile(name, 1) for name in names)
    with pytest.raises(MalformedMessageError):
        unpack_listing(kind, pack_listing(DataListing(True, files)))


def test_listing_contains_only_files_that_the_reader_uses(tmp_path: Path) -> None:
    for name in ("train.tsv", "test.tsv.gz", "letter.tsv", ".train.tsv", "train-images-idx3-ubyte"):
        (tmp_path / name).write_bytes(b"12345")
    (tmp_path / "train.txt").mkdir()
    (tmp_path / "train.txt" / "train.txt").write_bytes(b"12345")
    (tmp_path / "train.txt" / "letter.txt").write_bytes(b"12345")
    listing, paths = list_data_files("text-cnn", str(tmp_path))
    assert [file.name for file in listing.files] == ["test.tsv.gz", "train.tsv", "train.txt"]
    assert paths["train.txt"] == tmp_path / "train.txt" / "train.txt"
    assert listing.nbytes == 15
    assert unpack_listing("text-cnn", pack_listing(listing)) == listing
    with pytest.raises(DataSetError, match="0 data files"):
        list_data_files("pagerank", str(tmp_path))


def test_server_serves_only_unchanged_data_of_offered_jobs(tmp_path: Path) -> None:
    path = tmp_path / "edges"
    path.write_bytes(EDGES)
    listing, _ = list_data_files("pagerank", str(path))
    key, job = file_key(DIGEST, listing.files[0]), JobId("ranks-1")
    answers: list[tuple[Bytes, bytes]] = []

    async def main() -> None:
        answered = asyncio.Event()

        def send(to: MemberId, message: Any, body: bytes) -> None:
            assert to == OTHER
            answers.append((message, body))
            answered.set()

        async def ask(digest: bytes, offset: int) -> tuple[Bytes, bytes]:
            answered.clear()
            assert server.handle_request(OTHER, GetBytes(digest, offset, 1000))
            await answered.wait()
            return answers[-1]

        server = DataServer(send)
        assert not server.handle_request(OTHER, GetBytes(key, 0, 1000))
        server.offer(job, "pagerank", DIGEST, str(path))
        listed = GetBytes(listing_key(DIGEST), 0, LISTING_BYTES)
        while not server.handle_request(OTHER, listed):  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.001)
        assert unpack_listing("pagerank", answers[-1][1]) == listing
        assert await ask(key, 5) == (Bytes(key, 5, len(EDGES)), EDGES[5:1005])
        assert not server.handle_request(OTHER, GetBytes(b"another" * 2, 0, 1000))

        path.write_bytes(EDGES[::-1])
        assert await ask(key, 5) == (Bytes(key, 5, 0), b"")
        server.withdraw(job)
        assert not server.handle_request(OTHER, GetBytes(key, 0, 1000))
        await server.close()

    run(main())

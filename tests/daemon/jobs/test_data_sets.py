"""Fetching, verifying, storing and serving the data of a job."""

import asyncio
from pathlib import Path
from typing import Final

import msgspec
import pytest

from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.store import download
from greedw_daemon.store.entries import (
    data_entry,
)
from greedw_daemon.store.server import file_key
from greedw_p2p.cluster.node.effects import FetchData
from greedw_p2p.cluster.node.events import DataMissing, DataNotFetched, DataProgress, DataWaitEnded
from greedw_p2p.compute.jobs.data_files import (
    DataFile,
    DataListing,
    list_data_files,
    pack_listing,
    unpack_listing,
)
from greedw_p2p.compute.jobs.job import DataSetInfo, check_data
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError, MalformedMessageError, PeerError
from greedw_p2p.ids import JobId
from greedw_p2p.loading.registry import open_data
from tests.support.jobs.file_stores import Machine
from tests.support.specs import make_spec

from .conftest import HOLDER, OTHER, FakeNode, run

EDGES: Final = "".join(f"{n}\t{n * 7 % 100_000}\n" for n in range(100_000)).encode()


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:  # pyright: ignore[reportUnusedFunction]
    monkeypatch.setattr(download, "PART_BYTES_MIN", 64 * 1024)


def job_on(path: Path) -> JobSpec:
    """Return a PageRank job as submitted on a machine that has the graph at ``path``."""
    facts = open_data("pagerank", str(path))
    return make_spec(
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
    entry = data_entry(spec.data_digest)
    files = {file_key(entry, f.served_name): paths[f.name].read_bytes() for f in listing.files}
    return {file_key(entry, "listing"): pack_listing(listing), **files}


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
    spec = msgspec.structs.replace(job_on(path), data_dir=str(path))
    entry, name = data_entry(spec.data_digest), listing.files[0].served_name

    async def main() -> None:
        a = Machine(tmp_path / "a")
        b = Machine(tmp_path / "b", a)
        data_sets = DataSetResolver(a.store, a.fetch, lambda _: None, is_busy=lambda: False)

        async def served(name: str) -> bytes:
            try:
                return (await b.store.fetch(entry, name, verify=Path.stat)).read_bytes()
            except PeerError:
                return b""

        assert await served(name) == b""
        data_sets.offer(spec)
        await data_sets._tasks.finish()
        assert unpack_listing("pagerank", await served("listing")) == listing
        assert await served("another") == b""
        a.store.pin("queue", [entry])
        data_sets.withdraw(spec.id)
        assert await served(name) == EDGES
        path.write_bytes(EDGES[::-1])
        assert await served(name) == b""
        a.store.release("queue")
        assert await served("listing") == b""

    run(main())

"""Programs submitted on other members run only with this machine's program permission."""

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import xxhash

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.programs.files import ProgramFiles
from greedw_daemon.store.entries import (
    PACKED,
    Kind,
    program_entry,
)
from greedw_daemon.store.local import LocalStore
from greedw_daemon.store.server import file_key
from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.events import JobLoaded, JobMayLoad, WorkerFailed
from greedw_p2p.compute.shipping.bundle import Bundle, digest_of, pack
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE
from greedw_p2p.description.program_settings import ProgramSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, DataSetError
from greedw_p2p.ids import NO_STATE, ContentDigest, StateDigest
from greedw_p2p.loading.registry import layout_of
from tests.compute.programs.tiny import TINY
from tests.daemon.checkpoint_victim import checkpoint_at
from tests.daemon.snapshots import write_state
from tests.support.jobs.file_stores import Machine
from tests.support.jobs.program_node import ProgramNode, packed_of, parts_of
from tests.support.specs import changed_spec

from .conftest import HOLDER, run

COMMAND = "greedw up --programs"


def key_of(program: bytes) -> bytes:
    return file_key(program_entry(program), PACKED)


async def submit_on(node: ProgramNode, packed: bytes, **settings: Any) -> JobSpec:
    """Submit a program as a local user does."""
    for part in parts_of(packed):
        await node.programs.upload(part)
    fields = {"kind": "program", "program": digest_of(packed).hex(), "program_name": "My Tiny.py"}
    spec, _, _ = await node.jobs.prepare(JobRequest.parse(fields | settings))
    return spec


@pytest.mark.slow
def test_remote_program_is_not_fetched_or_run_without_permission(tmp_path: Path) -> None:
    async def main() -> None:
        submitter, other = ProgramNode(tmp_path / "a"), ProgramNode(tmp_path / "b")
        packed = packed_of(TINY)
        try:
            spec = await submit_on(submitter, packed)
            assert spec.id.startswith("my-tiny-")
            assert spec.data_dir == ""
            content = submitter.files.read_packed(spec.program.digest)
            assert content == packed
            other.contents[key_of(spec.program.digest)] = packed
            # A path supplied by a member is never used, whatever it contains.
            evil = tmp_path / "evil.py"
            evil.write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
            for variant in (
                spec,
                msgspec.structs.replace(spec, data_dir=str(evil)),
                changed_spec(spec, data_dir=str(evil), program=None),
            ):
                reason = await other.refusal(variant)
                assert COMMAND in reason or "specifies no program" in reason, reason
            assert other.fetches == []
            assert not other.folder.exists()

            assert COMMAND in await other.refusal(spec)
            other.has_permission = True
            assert (await other.next(JobMayLoad)).job == spec.id
            # NO_STATE avoids a state transfer. The rest of loading is the same as for other jobs.
            other.jobs.load(
                LoadJob(msgspec.structs.replace(spec, data_dir=str(evil)), NO_STATE, HOLDER)
            )
            await other.next(JobLoaded)
            assert other.files.read_packed(spec.program.digest) == packed
            assert not (tmp_path / "ran").exists()

            other.has_permission = False  # a replacement worker needs the permission again
            os.kill(other.jobs._loaders[spec.id].job.worker.process.pid, signal.SIGKILL)
            assert COMMAND in (await other.next(WorkerFailed)).reason
        finally:
            await asyncio.gather(submitter.close(), other.close())

    run(main())


@pytest.mark.slow
def test_corrupt_or_oversized_program_or_missing_package_is_rejected_with_a_reason(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        submitter, other = (
            ProgramNode(tmp_path / "a"),
            ProgramNode(tmp_path / "b", has_permission=True),
        )
        try:
            spec = await submit_on(submitter, packed_of(TINY))
            packed = packed_of(TINY)
            other.contents[key_of(spec.program.digest)] = packed[:-1] + b"?"
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("greedw_daemon.jobs.programs.FETCH_TIMEOUT_S", 0)
                assert "do not match the digest" in await other.refusal(spec)
            assert not other.folder.exists()

            listed = msgspec.msgpack.encode([[["rarelib", "python-rarelib", "3.1"]]])
            lacking = pack(Bundle("tiny.py", {"tiny.py": TINY.encode(), PACKAGE_LIST_FILE: listed}))
            program = msgspec.structs.replace(
                spec.program, digest=digest_of(lacking), nbytes=len(lacking)
            )
            other.contents[key_of(program.digest)] = lacking
            reason = await other.refusal(changed_spec(spec, program=program))
            assert "no module named 'rarelib'" in reason
            assert reason.endswith(
                "yet. To let greedw install packages, run there: greedw up --packages"
            )

            huge = msgspec.structs.replace(program, digest=ContentDigest(b"x" * 16), nbytes=2**40)
            assert "bytes" in await other.refusal(changed_spec(spec, program=huge))
        finally:
            await asyncio.gather(submitter.close(), other.close())

    run(main())


@pytest.mark.slow
def test_member_with_a_different_package_version_runs_the_program_and_reports_it(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        submitter, other = (
            ProgramNode(tmp_path / "a"),
            ProgramNode(tmp_path / "b", has_permission=True),
        )
        try:
            listed = msgspec.msgpack.encode([[["numpy", "numpy", "0.9"], ["msgspec", "", ""]]])
            packed = pack(Bundle("tiny.py", {"tiny.py": TINY.encode(), PACKAGE_LIST_FILE: listed}))
            spec = await submit_on(submitter, packed)
            other.contents[key_of(spec.program.digest)] = packed
            other.jobs.load(LoadJob(spec, NO_STATE, HOLDER))
            note = (await other.next(JobLoaded)).note
            assert note == f"has other versions: numpy {np.__version__} instead of 0.9"
        finally:
            await asyncio.gather(submitter.close(), other.close())

    run(main())


@pytest.mark.parametrize("numbers", [(1,), (0, 2), (0, 1, 1, 3)])
def test_upload_with_a_missing_part_is_not_stored(tmp_path: Path, numbers: tuple[int, ...]) -> None:
    async def main() -> None:
        node = ProgramNode(tmp_path / "a")
        parts = parts_of(packed_of(TINY))
        *valid, last = [parts[number] for number in numbers]
        try:
            for part in valid:
                await node.programs.upload(part)
            with pytest.raises(DaemonError, match="a part is missing"):
                await node.programs.upload(last)
            assert not node.folder.exists()
        finally:
            await node.close()

    run(main())


def test_program_is_kept_while_a_checkpoint_of_its_job_exists(tmp_path: Path) -> None:
    files = ProgramFiles(tmp_path, "lab-2", lambda: True)
    packed = [packed_of(f"number = {number}") for number in range(3)]
    trained, incoming, unneeded = (digest_of(one) for one in packed)
    for one in packed:
        files.write_packed(digest_of(one), one, is_local=True)
    checkpoint = checkpoint_at(30)
    spec = changed_spec(checkpoint.entry.job.spec, program=ProgramSettings(trained))
    job = msgspec.structs.replace(checkpoint.entry.job, spec=spec)
    entry = msgspec.structs.replace(checkpoint.entry, job=job)
    state = b"\0" * layout_of(spec).state_bytes
    digest = StateDigest(xxhash.xxh3_128(state).digest())
    write_state(
        CheckpointStore(tmp_path),
        msgspec.structs.replace(checkpoint, entry=entry, state=digest),
        state,
    )
    store = LocalStore(tmp_path)
    with store.pinning(program_entry(incoming)):
        store.evict(Kind)
    assert files.read_packed(trained) == packed[0]
    assert files.read_packed(incoming) == packed[1]
    assert files.read_packed(unneeded) is None


def test_stored_program_is_served_after_a_restart(tmp_path: Path) -> None:
    packed = packed_of(TINY)
    ProgramFiles(tmp_path, "lab-2", lambda: True).write_packed(
        digest_of(packed), packed, is_local=False
    )

    async def main() -> None:
        peer = Machine(tmp_path / "peer", Machine(tmp_path))
        path = await peer.store.fetch(program_entry(digest_of(packed)), PACKED, verify=Path.stat)
        assert path.read_bytes() == packed

    run(main())


def test_interleaved_uploads_stay_stored_and_permitted_until_submitted(tmp_path: Path) -> None:
    programs = [packed_of(f"{TINY}# {number % 6}") for number in range(12)]

    async def main() -> None:
        node = ProgramNode(tmp_path)

        async def upload(packed: bytes) -> None:
            for part in parts_of(packed):
                await node.programs.upload(part)

        await asyncio.gather(*map(upload, programs))
        for packed in programs[:6]:
            digest = digest_of(packed)
            with node.programs.submitting(JobRequest("program", program=digest.hex())):
                node.store.evict(Kind)
                node.files.check_digest(digest)
                assert node.files.read_packed(digest) == packed
        node.store.evict(Kind)
        assert list(node.folder.iterdir()) == []
        await node.close()

    run(main())


def test_damaged_program_files_are_extracted_again(tmp_path: Path) -> None:
    files = ProgramFiles(tmp_path, "lab-2", lambda: True)
    packed = packed_of(TINY)
    digest = digest_of(packed)
    files.write_packed(digest, packed, is_local=True)
    main = Path(files.extract(digest).main)
    main.write_text("")
    output = main.with_name("output.txt")
    output.write_text("kept")
    assert files.extract(digest).packed == packed
    assert output.read_text() == "kept"
    assert main.read_text() == TINY
    (main.parents[1] / "packed").write_bytes(packed[:-1])
    with pytest.raises(DataSetError, match="is not on lab-2"):
        files.extract(digest)

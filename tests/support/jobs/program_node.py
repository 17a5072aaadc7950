"""A node that distributes programs, and the parts of a program's upload."""

from pathlib import Path

from greedw_daemon.jobs.programs import ProgramDistributor, UploadPart
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.events import JobRefused
from greedw_p2p.compute.shipping.bundle import Bundle, digest_of, pack
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE
from tests.daemon.jobs.conftest import HOLDER, FakeNode


def packed_of(source: str) -> bytes:
    return pack(Bundle("tiny.py", {"tiny.py": source.encode()}))


class ProgramNode(FakeNode):
    """A node that distributes programs. ``has_permission`` is its program permission."""

    def __init__(self, folder: Path, *, has_permission: bool = False) -> None:
        super().__init__(folder)
        self.has_permission, self.folder = has_permission, folder / "programs"
        folder.mkdir(exist_ok=True)
        self.files = ProgramFiles(folder, "lab-2", lambda: self.has_permission)
        self.programs = ProgramDistributor(self.store, self.files, self.data_sets)

    async def refusal(self, spec: JobSpec) -> str:
        """Return the reason why this node refuses another member's job."""
        self.jobs.load(LoadJob(spec, NO_STATE, HOLDER))
        return (await self.next(JobRefused)).reason

    async def close(self) -> None:
        await self.jobs.close()
        await self.data_plane.close()


def parts_of(packed: bytes, size: int = 100) -> list[UploadPart]:
    digest = digest_of(packed).hex()
    return [
        UploadPart(digest, len(packed), offset, packed[offset : offset + size])
        for offset in range(0, len(packed), size)
    ]  # fmt: skip

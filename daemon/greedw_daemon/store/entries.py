"""The entries of the file store. An entry is the unit of pinning and eviction.

An entry's name is its path in the state directory::

    programs/<digest>               a program (``programs.files``)
    programs/<digest>/models/<job>  a job's model file, which export needs besides a state
    data/<digest>                   a built-in model's data set (``datasets.resolver``), or a
                                    program's manifest, or a pack (``store.packs``)
    data/<digest>/copy              a link that stands for a program's working copy
    queue/<job>                     a queued job's initial state (``jobs.queue_store``)
    scripts/<run>                   a script's losses and kept states (``runs.script_files``)
    hosted/projects/<key>/index     stands for a project's unchanged files (``project_copies``)
    hosted/spare/<key>.<random>     results that later whole runs can use (``whole_runs``)
"""

from enum import StrEnum
from glob import glob
from pathlib import Path, PurePath
from typing import Final, NewType

from greedw_p2p.compute.jobs.data_files import has_transferable_data
from greedw_p2p.description.program_settings import MODELS_DIRECTORY
from greedw_p2p.description.spec import JobSpec

Entry = NewType("Entry", str)

PACKED: Final = "packed"
"""The bundle in a program's entry."""

COMPLETE: Final = "whole"
"""The file that marks a data entry as complete."""

RELEASED: Final = "released"
"""The file in a script's entry that holds the step before which no state is needed."""

ALL_STEPS: Final = 2**40
"""The step that releases all states of a job."""


class Kind(StrEnum):
    """The kinds of entries, as glob patterns. A leading dot marks a temporary file."""

    WORKING_COPY = "data/[!.]*/copy"
    MODEL = f"programs/[!.]*/{MODELS_DIRECTORY}/[!.]*"
    PROGRAM = "programs/[!.]*"
    DATA = "data/[!.]*"
    QUEUE = "queue/[!.]*"
    SCRIPT = "scripts/[!.]*"
    PROJECT_COPY = "hosted/projects/[!.]*/index"
    SPARE = "hosted/spare/[!.]*"


def list_entries(state_dir: Path, *kinds: Kind) -> list[Entry]:
    """Return the stored entries of some kinds."""
    # Each transfer lists the entries, and ``Path.glob`` takes several times as long.
    found = (glob(kind.value, root_dir=state_dir) for kind in kinds)
    return [Entry(name) for names in found for name in sorted(names)]


def kind_of(entry: Entry) -> Kind:
    """Return an entry's kind."""
    return next(kind for kind in Kind if PurePath(entry).match(kind.value))


def program_entry(program: bytes) -> Entry:
    """Return the entry with a program's bundle, local marker and environment link."""
    return Entry(f"programs/{program.hex()}")


def model_entry(program: bytes, job: str) -> Entry:
    """Return the entry of a job's model file. It is a single file, whose name in it is empty."""
    return Entry(f"{program_entry(program)}/{MODELS_DIRECTORY}/{job}")


def data_entry(digest: bytes) -> Entry:
    """Return the entry of a data set, a pack or a program's data. The last pins its packs."""
    return Entry(f"data/{digest.hex()}")


def working_copy_entry(program: bytes) -> Entry:
    """Return the entry of the data files in a program's working directory."""
    return Entry(f"{data_entry(program)}/copy")


def queue_entry(job: str) -> Entry:
    """Return the entry of a queued job's initial state."""
    return Entry(f"queue/{job}")


def script_entry(job: str) -> Entry:
    """Return the entry of a script's losses and kept states."""
    return Entry(f"scripts/{job}")


def project_copy_entry(key: str) -> Entry:
    """Return the entry of the files that a project's next whole run can reuse."""
    return Entry(f"hosted/projects/{key}/index")


def program_entries(program: bytes, job: str) -> set[Entry]:
    """Return the entries of a program's job: the program, its data and the job's results."""
    return {
        program_entry(program),
        data_entry(program),
        model_entry(program, job),
        script_entry(job),
    }


def job_entries(spec: JobSpec) -> set[Entry]:
    """Return all entries that a job needs. They can be pinned before they exist."""
    if spec.program is not None:
        return program_entries(spec.program.digest, spec.id)
    return {data_entry(spec.data_digest)} if has_transferable_data(spec) else set()

"""The files of users' programs, and the program permission check.

Each program is an entry of the file store::

    programs/<digest>/packed      the bundle (its files, serialized), as sent between members
                      own         marks a program that was uploaded on this machine
                      hosted      marks one that another member's whole run has uploaded here
                      interpreter the path of the Python with which it was last submitted here
                      files/      the working directory: the unpacked bundle, and a copy of its data
                      python      a link to the interpreter of its job environment, if it has one
                      models/     one file per job, which export needs besides a checkpoint

All methods block.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import read_file
from greedw_daemon.store.entries import (
    PACKED,
    program_entry,
)
from greedw_daemon.store.local import LocalStore
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.compute.shipping.bundle import PACKED_BYTES_MAX, Bundle, digest_of, unpack, write
from greedw_p2p.compute.shipping.file_layout import translate_bundle
from greedw_p2p.compute.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.compute.shipping.manifest import MANIFEST_FILE
from greedw_p2p.compute.shipping.secret_values import program_secrets
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import Cause, DataSetError, MalformedMessageError, StateDirError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.record import DIGEST_BYTES
from greedw_p2p.record import unpack as unpack_record

DIRECTORY: Final = "programs"
ENVIRONMENT_LINK: Final = "python"
_INTERPRETER: Final = "interpreter"
_FILES: Final = "files"

_BLOCK_BYTES: Final = 4096

log = get_logger()


class Uploader(StrEnum):
    """The local sources of a program. Each value is the name of a marker file."""

    OWNER = "own"
    HOSTED_RUN = "hosted"
    """The script of another machine's shared training, which needs the owner's permission."""


@dataclass(frozen=True, slots=True)
class ExtractedProgram:
    """A program's packed bytes, the path of its main file, and its working directory."""

    packed: bytes
    main: str
    directory: Path
    manifest: bytes
    """The packed list of the data files that the working directory also needs; may be empty."""


class ProgramFiles:
    """This node's stored programs. Call ``check`` before any other use of a program."""

    def __init__(self, state_dir: Path, name: str, allows_members: Callable[[], bool]) -> None:
        """``allows_members`` returns whether other members' programs may run on this machine."""
        self._store = LocalStore(state_dir, name)
        self._name = name
        self._allows_members = allows_members

    def check(self, spec: JobSpec) -> ContentDigest:
        """Return the digest of a job's program after checking that it may run on this machine.

        Raises:
            DataSetError: the machine's owner has not permitted it, or the spec has no program.
        """
        program = spec.program
        if program is None or len(program.digest) != DIGEST_BYTES:
            raise DataSetError(f"{spec.id} specifies no program")
        self.check_digest(program.digest)
        return program.digest

    def check_digest(self, digest: ContentDigest) -> None:
        """Check that a program may run on this machine.

        Raises:
            DataSetError: the machine's owner has not permitted it. The hint names the command that
                grants the permission.
        """
        if not (self._allows_members() or self._path(digest, Uploader.OWNER).exists()):
            raise programs_forbidden(self._name)

    def is_local(self, digest: ContentDigest) -> bool:
        """Return whether a program was uploaded on this machine."""
        return any(self._path(digest, marker).exists() for marker in Uploader)

    def interpreter_of(self, digest: ContentDigest) -> str:
        """Return the interpreter with which a program was submitted here; empty if it was not."""
        try:
            return os.fsdecode(read_file(self._path(digest, _INTERPRETER)) or b"")
        except StateDirError as error:
            raise DataSetError(str(error)) from error

    def record_interpreter(self, digest: ContentDigest, python: bytes) -> None:
        """Store a local command's interpreter durably; raises DataSetError.

        The path is not part of the bundle or the job, so no peer can choose it.
        """
        if self.is_local(digest):
            self._store.put(program_entry(digest), _INTERPRETER, python, is_record=True)

    def launch_settings(self, digest: ContentDigest) -> LaunchSettings:
        """Return a program's settings. Loading it reports a missing or damaged one."""
        with suppress(MalformedMessageError, KeyError):
            launch = unpack(self.read_packed(digest) or b"").files[LAUNCH_FILE]
            return unpack_record(launch, LaunchSettings)
        return LaunchSettings()

    def credential_names(self, digest: ContentDigest) -> tuple[str, ...]:
        """Return a program's credential variables."""
        return self.launch_settings(digest).credential_names

    def secrets_in(self, digest: ContentDigest) -> set[bytes]:
        """Return the credentials in a program's arguments, stored variables and small files."""
        launch, files = self.launch_settings(digest), dict[str, bytes]()
        with suppress(MalformedMessageError):
            files.update(unpack(self.read_packed(digest) or b"").files)
        words = list(map(os.fsdecode, (*launch.arguments, *launch.variables.values())))
        return program_secrets(words, files)

    def read_packed(self, digest: ContentDigest) -> bytes | None:
        """Return a stored packed program, or None if it is missing or damaged."""
        try:
            packed = read_file(self._path(digest, PACKED), PACKED_BYTES_MAX)
        except StateDirError as error:
            log.warning("program cannot be read", reason=str(error))
            return None
        return packed if packed is not None and digest_of(packed) == digest else None

    def write_packed(
        self,
        digest: ContentDigest,
        packed: bytes,
        *,
        is_local: bool,
        uploader: Uploader = Uploader.OWNER,
    ) -> None:
        """Store a packed program durably. ``uploader`` applies if it ``is_local``.

        Raises:
            DataSetError: the program cannot be written.
        """
        if is_local:
            self._store.put(program_entry(digest), uploader, b"")
        self._store.put(program_entry(digest), PACKED, packed)

    def working_directory(self, digest: ContentDigest) -> Path:
        """Return the directory into which ``extract`` puts a program's files."""
        return self._path(digest, _FILES)

    def digest_at(self, main: str) -> ContentDigest:
        """Return the digest of the program whose ``main_path`` is given."""
        name = Path(main).relative_to(self._store.state_dir / DIRECTORY).parts[0]
        return ContentDigest(bytes.fromhex(name))

    def main_path(self, digest: ContentDigest) -> str:
        """Return the path at which ``extract`` puts a program's main file, without writing."""
        packed = self.read_packed(digest)
        main = "main.py" if packed is None else unpack_program(packed).main
        return str(self.working_directory(digest) / main)

    def extract(
        self, digest: ContentDigest, make_room: Callable[[int], None] = lambda _: None
    ) -> ExtractedProgram:
        """Write the files of a program's bundle that are missing or have changed.

        ``make_room`` is called first, with the size of the missing files.

        Raises:
            DataSetError: the program is not stored on this machine, or cannot be unpacked.
        """
        packed = self.read_packed(digest)
        if packed is None:
            raise DataSetError(
                f"the program {digest.hex()} is not on {self._name}",
                hint="start the job again from the program's file: greedw train FILE",
            )
        bundle, directory = unpack_program(packed), self.working_directory(digest)
        new = (data for name, data in bundle.files.items() if not os.path.exists(directory / name))
        make_room(sum(len(data) + _BLOCK_BYTES for data in new))
        try:
            main = str(write(translate_bundle(bundle, directory.absolute()), directory))
            main.encode()
        except (OSError, MalformedMessageError) as error:
            raise DataSetError(f"the program cannot be unpacked: {error}") from error
        except UnicodeEncodeError as error:
            raise DataSetError(
                f"the path {directory} is not valid UTF-8",
                hint="programs need a state directory with a UTF-8 path: greedwd --state-dir DIR",
            ) from error
        return ExtractedProgram(packed, main, directory, bundle.files.get(MANIFEST_FILE, b""))

    def _path(self, digest: ContentDigest, name: str) -> Path:
        return self._store.path(program_entry(digest), name)


def programs_forbidden(name: str) -> DataSetError:
    """Return the error of a machine whose owner has not permitted the members' programs."""
    return DataSetError(
        f"{name} does not run programs submitted on other machines",
        hint=f"If its owner trusts the cluster, run on {name}: greedw up --programs --packages",
        cause=Cause.PROGRAMS_FORBIDDEN,
    )


def unpack_program(packed: bytes) -> Bundle:
    """Return the files of a packed program.

    Raises:
        DataSetError: the bytes are not a valid bundle, although their digest matched.
    """
    try:
        return unpack(packed)
    except MalformedMessageError as error:
        raise DataSetError(str(error)) from error

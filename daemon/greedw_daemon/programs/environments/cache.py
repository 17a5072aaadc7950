"""The directory of job environments.

It is part of the state directory::

    environments/.lock      held during a build, so that one build runs at a time
                 .cache/    uv's downloads, of which the environments have hard links
                 .pythons/  the interpreters that uv has installed for whole runs
                 .failures/ the recent reasons for which a whole run got no such environment
                 <key>/     a virtual environment. It is complete once it has ``BASE_FILE``

The modification time of ``BASE_FILE`` is the environment's last use. An incomplete environment is
never used, and the next build deletes it.
"""

import fcntl
import os
import shutil
import sysconfig
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

from greedw_p2p.compute.program_errors import BASE_FILE
from greedw_p2p.limits import MIB

ENVIRONMENTS_MAX: Final = 4
"""Number of environments that are kept, in addition to older ones that a process still uses."""

DOWNLOADS_BYTES_MAX: Final = 1024 * MIB
"""Size of the downloads that no environment uses, above which all downloads are deleted."""


def python_of(environment: Path) -> Path:
    """Return an environment's interpreter."""
    return environment / "bin" / "python"


def site_directory_of(environment: Path) -> Path:
    """Return the directory of an environment's packages."""
    own = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    return next(environment.glob("lib/python*/site-packages"), own)


def base_site_code(paths: Iterable[str]) -> str:
    """Return code that appends directories of packages to the import path."""
    return "".join(f"import site; site.addsitedir({path!a})\n" for path in paths)


class EnvironmentCache:
    """The job environments of one node. All methods block, and may raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.directory: Final = directory
        self.downloads: Final = directory / ".cache"
        self.pythons: Final = directory / ".pythons"
        self.failures: Final = directory / ".failures"

    def complete(self) -> list[Path]:
        """Return the complete environments, the most recently used first."""
        used_ns: dict[Path, int] = {}
        for marker in self.directory.glob(f"*/{BASE_FILE}"):
            with suppress(FileNotFoundError):  # another build is deleting it
                used_ns[marker.parent] = marker.stat().st_mtime_ns
        return sorted(used_ns, key=lambda environment: -used_ns[environment])

    def mark_used(self, environment: Path) -> None:
        """Make an environment the last one to be deleted."""
        os.utime(environment / BASE_FILE)

    @contextmanager
    def locked(self, wait: Callable[[], None]) -> Generator[int]:
        """Hold the build lock and yield its descriptor. Call ``wait`` while it is taken."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (self.directory / ".lock").open("wb") as lock:
            while True:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    wait()
            yield lock.fileno()

    @contextmanager
    def creating(self, key: str, base: str, sites: Iterable[str]) -> Generator[Path]:
        """Yield the path for an environment, then add a base's packages to it. Needs the lock."""
        self._remove_environments(kept=self.complete()[: ENVIRONMENTS_MAX - 1])
        environment = self.directory / key
        try:
            yield environment
            (site_directory_of(environment) / "greedw-base.pth").write_text(base_site_code(sites))
            os.sync()  # after a power failure, a marked environment must have all its files
            (environment / BASE_FILE).write_bytes(os.fsencode(base))
        except BaseException:
            # A killed uv leaves its incomplete downloads, which may have filled the disk.
            for directory in (environment, *self.downloads.glob(".tmp*")):
                shutil.rmtree(directory, ignore_errors=True)
            raise
        finally:
            self._remove_downloads()

    def in_use(self) -> set[Path]:
        """Return the environments in which a process is running."""
        commands = (process.info["cmdline"] for process in psutil.process_iter(["cmdline"]))
        # The supervisor of a whole run names the interpreter, also while only a shell is running.
        running = {word for command in commands for word in command or ()}
        return {path for path in self.directory.glob("[!.]*") if str(python_of(path)) in running}

    def remove_unused(self, kept: Collection[Path]) -> None:
        """Delete the downloads and the other idle environments, unless a build is running."""

        def give_up() -> None:
            raise BlockingIOError

        if self.directory.is_dir():
            with suppress(OSError), self.locked(give_up):
                self._remove_environments(kept)
                shutil.rmtree(self.failures, ignore_errors=True)
                if not self.complete():
                    shutil.rmtree(self.pythons, ignore_errors=True)
                shutil.rmtree(self.downloads.rename(self.directory / "downloads"))

    def _remove_environments(self, kept: Collection[Path]) -> None:
        """Delete the idle environments, except those in ``kept``."""
        for environment in set(self.directory.glob("[!.]*")) - {*kept, *self.in_use()}:
            (environment / BASE_FILE).unlink(missing_ok=True)
            shutil.rmtree(environment, ignore_errors=True)

    def _remove_downloads(self) -> None:
        files = (
            os.lstat(Path(root, n)) for root, _, names in os.walk(self.downloads) for n in names
        )
        with suppress(OSError):
            if sum(file.st_size for file in files if file.st_nlink == 1) > DOWNLOADS_BYTES_MAX:
                # An interruption must not leave uv a cache with incomplete packages.
                shutil.rmtree(self.downloads.rename(self.directory / "downloads"))

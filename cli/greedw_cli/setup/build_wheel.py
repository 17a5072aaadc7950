"""Pack the code that this process runs as a wheel, without a build backend or a source archive.

The files come from the imported packages, so every kind of installation works. An installation of
the wheel packs to the same files again. ``python -m greedw_cli.setup.build_wheel`` prints their
digest, which therefore shows whether another machine has this build.
"""

import base64
import csv
import hashlib
import io
import os
import sys
import tomllib
import zipfile
from collections.abc import Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

import greedw_cli
import greedw_daemon
import greedw_p2p
from greedw_daemon.upgrading.installation import DISTRIBUTION
from greedw_p2p.errors import DaemonError

_WHEEL_FILE: Final = b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


class Wheel:
    """A wheel in memory."""

    def __init__(self, name: str, version: str, files: Mapping[str, bytes]) -> None:
        """Add ``WHEEL`` and ``RECORD`` to ``files``, whose paths may begin with ``.dist-info/``."""
        stem = f"{name.replace('-', '_')}-{version}"
        self.file_name: Final = f"{stem}-py3-none-any.whl"
        self._files = {
            stem + path if path.startswith(".dist-info/") else path: content
            for path, content in sorted({**files, ".dist-info/WHEEL": _WHEEL_FILE}.items())
        }
        record_path, rows = f"{stem}.dist-info/RECORD", io.StringIO()
        writer = csv.writer(rows, lineterminator="\n")
        writer.writerows((path, _hash(data), len(data)) for path, data in self._files.items())
        writer.writerow((record_path, "", ""))
        self._files[record_path] = rows.getvalue().encode()
        self.digest: Final = _hash(self._files[record_path])
        """A digest of all paths and contents."""

    def archive(self) -> bytes:
        """Return the wheel's file. It is not compressed, because ssh compresses."""
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w") as archive:
            for path, content in self._files.items():
                archive.writestr(zipfile.ZipInfo(path), content)
        return buffer.getvalue()


def own_wheel() -> Wheel:
    """Return the wheel of the greedw that this process runs.

    Raises:
        DaemonError: a file of the installation cannot be read.
    """
    distribution = metadata.distribution(DISTRIBUTION)
    library, daemon, cli = (
        Path(one.__path__[0]) for one in (greedw_p2p, greedw_daemon, greedw_cli)
    )
    try:
        files = {
            path.relative_to(package.parent).as_posix(): path.read_bytes()
            for package in (library, daemon, cli, cli.with_name("greedw"))
            for path in _files_below(package)
        }
        requirements = _requirements(distribution, library.with_name("pyproject.toml"))
    except OSError as error:
        raise DaemonError(
            f"cannot read {error.filename}, which is part of greedw: {error.strerror}",
            hint="reinstall greedw on this machine",
        ) from error
    fields = [
        "Metadata-Version: 2.1",
        f"Name: {DISTRIBUTION}",
        f"Version: {distribution.version}",
        f"Requires-Python: {distribution.metadata['Requires-Python']}",
        *(f"Requires-Dist: {one}" for one in sorted(str(Requirement(r)) for r in requirements)),
    ]
    scripts = sorted(f"{point.name} = {point.value}" for point in distribution.entry_points)
    files[".dist-info/METADATA"] = "\n".join([*fields, ""]).encode()
    files[".dist-info/entry_points.txt"] = "\n".join(["[console_scripts]", *scripts, ""]).encode()
    return Wheel(DISTRIBUTION, distribution.version, files)


def _files_below(package: Path) -> Iterator[Path]:
    """Yield a package's files, without caches and hidden files such as those of editors."""
    for directory, subdirectories, names in os.walk(package, followlinks=True):
        subdirectories[:] = [
            one for one in subdirectories if not one.startswith((".", "__pycache"))
        ]
        yield from (Path(directory, name) for name in names if not name.startswith("."))


def _requirements(distribution: metadata.Distribution, project_file: Path) -> list[str]:
    """Return greedw's dependencies, without those of its extras.

    The project file has priority, because an editable installation's metadata can be outdated.
    """
    if project_file.exists():
        project = tomllib.loads(project_file.read_text(encoding="utf-8")).get("project", {})
        if project.get("name") == DISTRIBUTION:
            return list(project["dependencies"])
    return [one for one in distribution.requires or () if "extra ==" not in one]


def _hash(content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest())
    return f"sha256={digest.decode().rstrip('=')}"


if __name__ == "__main__":
    sys.stdout.write(own_wheel().digest)

"""A package index on loopback, with tiny wheels that the tests build."""

import functools
import os
import sys
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from greedw_daemon.programs.environments.base_python import find_python
from tests.shell.conftest import greedw, prepare, start_greedw  # noqa: F401

WAIT_S = 120.0


def package_files(name, version, requires=(), source="", extras=None):
    """Return the files of an installed distribution that has one module of the same name."""
    info = f"{name}-{version}.dist-info"
    fields = [f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {r}" for r in requires)]
    for extra, names in (extras or {}).items():
        fields += (
            f"Provides-Extra: {extra}",
            *(f"Requires-Dist: {n}; extra == {extra!r}" for n in names),
        )
    files = {
        f"{name}.py": f"VERSION = {version!r}\n{source}",
        f"{info}/METADATA": "\n".join(["Metadata-Version: 2.1", *fields, ""]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    return files | {f"{info}/RECORD": "".join(f"{f},,\n" for f in (*files, f"{info}/RECORD"))}


def install(directory, *package, **options):
    """Put a distribution into a directory, as an installer would."""
    for name, text in package_files(*package, **options).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def other_python():
    """Return an interpreter of another release than this one, and that release."""
    found = find_python(">=3.8,!={}.{}.*".format(*sys.version_info), Path(os.devnull, "none"))
    if found is None:
        pytest.skip("this needs a second release of Python, as from `uv python install`")
    return found.python, found.release


class Index(ThreadingHTTPServer):
    """A simple repository (PEP 503), and a proxy that refuses everything."""

    def __init__(self, directory):
        super().__init__(("127.0.0.1", 0), functools.partial(_Handler, directory=directory))
        self.directory, self.requests = directory, []
        self.failure = 503
        self.failing = None
        """The text in the paths that get the status ``failure``."""
        self.is_open = threading.Event()
        """Requests wait until this event is set."""
        self.is_open.set()
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.variables = {
            "UV_DEFAULT_INDEX": self.url,
            "UV_CONFIG_FILE": os.devnull,
            "UV_HTTP_RETRIES": "0",
            "UV_HTTP_TIMEOUT": str(int(WAIT_S)),
            "HTTPS_PROXY": self.url,
            "NO_PROXY": "127.0.0.1",
        }

    def add(self, name, version, requires=(), source="", extras=None):
        (self.directory / name).mkdir(exist_ok=True)
        path = self.directory / name / f"{name}-{version}-py3-none-any.whl"
        with zipfile.ZipFile(path, "w") as wheel:
            for file, text in package_files(name, version, requires, source, extras).items():
                wheel.writestr(file, text)

    def add_source(self, name, version, build):
        """Add a source distribution, whose build first runs the code ``build``."""
        wheel = f"{name}-{version}-py3-none-any.whl"
        backend = f"""
import zipfile
{build}
def build_wheel(directory, *_, **__):
    with zipfile.ZipFile(directory + "/{wheel}", "w") as wheel:
        for file, text in {package_files(name, version)!r}.items():
            wheel.writestr(file, text)
    return "{wheel}"
"""
        project = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
        (self.directory / name).mkdir()
        with zipfile.ZipFile(self.directory / name / f"{name}-{version}.zip", "w") as archive:
            archive.writestr(f"{name}-{version}/backend.py", backend)
            archive.writestr(f"{name}-{version}/pyproject.toml", project)

    def handle_error(self, *_):
        """Ignore the broken connections of a killed uv."""


class _Handler(SimpleHTTPRequestHandler):
    def send_head(self):
        self.server.requests.append(self.path)
        self.server.is_open.wait(WAIT_S)
        if self.server.failing is not None and self.server.failing in self.path:
            return self.send_error(self.server.failure)
        return super().send_head()

    def do_CONNECT(self):
        self.server.requests.append(self.path)
        self.send_error(403)

    def log_message(self, *_):
        pass


@pytest.fixture
def index(tmp_path, monkeypatch):
    """Yield an empty index, which is the only one that uv uses."""
    (tmp_path / "index").mkdir()
    with Index(tmp_path / "index") as server:
        for name in [name for name in os.environ if name.startswith("UV_")]:
            monkeypatch.delenv(name)
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.is_open.set()
        server.shutdown()

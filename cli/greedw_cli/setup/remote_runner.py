"""The program that ``ssh_connection.py`` runs on a host, with that host's own ``python3``.

The runner reports facts about the host, then executes requests until its standard input ends. A
request is a line of JSON, followed by ``size`` bytes of content. A response is a line of JSON after
``MARKER``. Commands are argument lists, so no shell interprets a path.

This file must run on Python 3.6 with only the standard library, so newer annotations are quoted.
"""

import importlib.util
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

MARKER = "greedw-response "
"""Prefix that distinguishes a response from the output of the login shell's startup files."""

_OUTPUT_BYTES_MAX = 64 * 1024


def _facts() -> "dict[str, object]":
    """Return the fields of ``HostFacts``."""
    is_base_python = sys.prefix == sys.base_prefix
    return {
        "system": platform.system(),
        "machine": platform.machine(),
        "hostname": platform.node(),
        "home": str(Path.home()),
        "python": sys.executable,
        "python_version": sys.version_info[:2],
        "has_torch": is_base_python and importlib.util.find_spec("torch") is not None,
        "greedw": shutil.which("greedw"),
    }


def _write(path: Path, content: bytes) -> "dict[str, object]":
    """Write a file that only the user can read and execute."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(0o700)
    return {"code": 0}


def _run(command: "list[str]", content: bytes, timeout_s: float) -> "dict[str, object]":
    """Run a command with ``content`` as its standard input, and return the end of its output."""
    # Files instead of pipes, because a process that the command leaves behind keeps a pipe open.
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        result = subprocess.run(  # noqa: S603 - no shell
            command, input=content, stdout=out, stderr=err, timeout=timeout_s, check=False
        )
        response: dict[str, object] = {"code": result.returncode}
        for name, file in (("out", out), ("err", err)):
            file.seek(max(0, file.seek(0, os.SEEK_END) - _OUTPUT_BYTES_MAX))
            response[name] = file.read().decode(errors="replace")
        return response


def _respond(response: "dict[str, object]") -> None:
    sys.stdout.write(f"\n{MARKER}{json.dumps(response)}\n")
    sys.stdout.flush()


def main() -> None:
    """Report the facts, and execute requests until the connection closes."""
    _respond(_facts())
    for line in sys.stdin.buffer:
        request = json.loads(line)
        content = sys.stdin.buffer.read(request["size"])
        if len(content) < request["size"]:
            return
        try:
            if "path" in request:
                response = _write(Path(request["path"]), content)
            else:
                response = _run(request["command"], content, request["timeout_s"])
        except (OSError, UnicodeError, subprocess.TimeoutExpired) as error:
            _respond({"code": 1, "err": str(error)})
        else:
            _respond(response)


if __name__ == "__main__":
    main()

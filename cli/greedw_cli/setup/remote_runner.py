"""The program that ``ssh_connection.py`` runs on a host, with that host's own ``python3``.

The runner reports facts about the host, then executes requests until its standard input ends. A
request is a line of JSON, followed by ``size`` bytes of content. A response is a line of JSON after
``MARKER``. Commands are argument lists, so no shell interprets a path.

This file must run on Python 3.6 with only the standard library, so newer annotations are quoted.
"""

import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

MARKER = "greedw-response "
"""Prefix that distinguishes a response from the output of the login shell's startup files."""

_OUTPUT_BYTES_MAX = 64 * 1024
_PROBE_S = 8.0
"""Timeout of each of the four probes, which together must fit into the login's timeout."""

PYTHON_MIN = (3, 11)

_ADOPTED = re.compile(
    r"(?!.*(TOKEN|PASSWORD|SECRET|KEY))((HTTPS?|ALL|NO)_PROXY|(HF|UV|CUDA|HIP|ROCR|ROCM|SSL_CERT)_\w+"
    r"|(REQUESTS|CURL)_CA_BUNDLE|(TORCH|XDG_CACHE)_HOME|LD_LIBRARY_PATH|PYTHONUSERBASE)",
    re.IGNORECASE,
)
"""The variables of the user's shell that installations and jobs need. Others may hold secrets,
which the members' programs could read."""

_VARIABLES_PROBE = "import json, os; print(json.dumps(dict(os.environ)))"
_PYTHON_PROBE = """
import importlib.util, json, os, sys
origin = getattr(importlib.util.find_spec("torch"), "origin", None) or ""
is_virtual = sys.prefix != sys.base_prefix
print(json.dumps({
    "python": sys.executable,
    "python_version": sys.version_info[:2],
    "has_torch": os.path.isfile(origin),
    "torch_directory": os.path.dirname(os.path.dirname(origin)) if is_virtual else "",
}))
"""


def _probe(command: "list[str]", variables: "dict[str, str]") -> "dict[str, Any]":
    """Return the last line of JSON that a command prints, or nothing if it fails or hangs."""
    with suppress(OSError, ValueError, IndexError), tempfile.TemporaryFile() as out:
        process = subprocess.Popen(  # noqa: S603 - the user's own shell or Python
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            process.wait(_PROBE_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        out.seek(0)
        return dict(json.loads(re.findall(rb'\{".*\}', out.read())[-1]))
    return {}


def _shell_variables() -> "dict[str, str]":
    """Return the variables of the user's terminal. Most startup files skip a command of ssh."""
    variables = dict(os.environ, GREEDW_PROBE=sys.executable)
    command = f"exec \"$GREEDW_PROBE\" -I -c '{_VARIABLES_PROBE}'"
    for kind in ("-l", "-i"):
        variables.update(_probe([os.environ.get("SHELL", "sh"), kind, "-c", command], variables))
    return variables


def _adopt(variables: "dict[str, str]") -> None:
    """Add the settings of the user's terminal to the environment of all later commands."""
    for name in filter(_ADOPTED.fullmatch, variables):
        os.environ.setdefault(name, variables[name])
    paths = (one.get("PATH", os.defpath).split(os.pathsep) for one in (dict(os.environ), variables))
    os.environ["PATH"] = os.pathsep.join(dict.fromkeys(one for path in paths for one in path))


def _python_facts(path: "str | None") -> "dict[str, Any]":
    """Describe the terminal's Python if it suits greedw and has PyTorch, or else this one."""
    # -I would also hide the packages of ``pip install --user``.
    code = f"import sys; sys.path = list(filter(None, sys.path))\n{_PYTHON_PROBE}"
    for python in dict.fromkeys([shutil.which("python3", path=path) or "", sys.executable]):
        found = _probe([python, "-E", "-c", code], dict(os.environ))
        if found.get("has_torch") and tuple(found["python_version"]) >= PYTHON_MIN:
            return found
    return {"python": sys.executable, "python_version": sys.version_info[:2], "has_torch": False}


def _facts(path: "str | None") -> "dict[str, object]":
    """Return the fields of ``HostFacts``, given the ``PATH`` of the user's terminal."""
    return {
        "system": platform.system(),
        "machine": platform.machine(),
        "hostname": platform.node(),
        "home": str(Path.home()),
        "greedw": shutil.which("greedw"),
        **_python_facts(path),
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
    variables = _shell_variables()
    _adopt(variables)
    _respond(_facts(variables.get("PATH")))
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

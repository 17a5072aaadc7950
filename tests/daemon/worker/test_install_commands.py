"""The command that installs a missing package suits the tool that made the environment."""

from pathlib import Path

import pytest

from greedw_p2p.compute.program_errors import install_command

UV = {"pyvenv.cfg": "home = /usr/bin\nuv = 0.9.0\n"}
UV_PIP = "uv pip install --python PYTHON x==1"


def uv_tool(*requirements: str, more: str = "") -> dict[str, str]:
    entries = ", ".join(f"{{ {entry} }}" for entry in requirements)
    return UV | {"uv-receipt.toml": f"[tool]\nrequirements = [{entries}]\n{more}"}


@pytest.mark.parametrize(
    ("files", "command"),
    [
        ({}, "PYTHON -m pip install x==1"),
        (UV | {"lib/python3.11/site-packages/pip/__init__.py": ""}, "PYTHON -m pip install x==1"),
        ({"pyvenv.cfg": "include-system-site-packages = true"}, "PYTHON -m pip install x==1"),
        ({"pyvenv.cfg": "home = /usr/bin"}, "pip --python PYTHON install x==1"),
        (UV, UV_PIP),
        (UV | {"lib/python3.11/site-packages/uv/__init__.py": ""}, f"PYTHON -m {UV_PIP}"),
        ({"lib/python3.12/site-packages/uv/__init__.py": ""}, f"PYTHON -m {UV_PIP}"),
        (
            {"lib/python3.11/EXTERNALLY-MANAGED": ""},
            "PYTHON -m pip install --break-system-packages x==1",
        ),
        (UV | {"greedw-base": "/no/bin/python"}, "/no/bin/python -m pip install x==1"),
        (UV | {"pipx_metadata.json": "{}"}, "pipx inject greedw-p2p x==1"),
        (uv_tool('name = "greedw-p2p"'), "uv tool install --with x==1 greedw-p2p"),
        (
            uv_tool(
                'name = "greedw-p2p", extras = ["torch"], directory = "/"',
                'name = "six", specifier = ">=1"',
                more='python = "3.12"',
            ),
            "uv tool install --python 3.12 --with 'six>=1' --with x==1 'greedw-p2p[torch] @ /'",
        ),
        (uv_tool('name = "greedw-p2p", path = "/no/such.whl"'), UV_PIP),
        (uv_tool('name = "greedw-p2p", editable = "/"'), UV_PIP),
        (uv_tool('name = "greedw-p2p"', more="[tool.options]\nno-index = true"), UV_PIP),
        (UV | {"uv-receipt.toml": "?"}, UV_PIP),
    ],
)
def test_command_suits_the_environment(tmp_path: Path, files: dict[str, str], command: str) -> None:
    prefix = tmp_path / "greedw-p2p"
    for name, text in files.items():
        (prefix / name).parent.mkdir(parents=True, exist_ok=True)
        (prefix / name).write_text(text)
    python = str(prefix / "bin" / "python")
    assert install_command(["x==1"], python) == command.replace("PYTHON", python)

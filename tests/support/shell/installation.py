"""Paths and wheels for installing greedw on a test host."""

import re
import tomllib
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from greedw_cli.setup.build_wheel import Wheel
from tests.support.ssh_hosts import ROOT

HOSTILE_HOME: Final = "/home/a b;$(touch injected)'q\"é#%41"
ENVIRONMENT: Final = ".local/lib/greedw/environment"


def pack_dependencies(directory: Path) -> None:
    """Pack the installed dependencies of greedw as wheels, so that the tests download nothing."""
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    pending = [Requirement(one) for one in tomllib.loads(project)["project"]["dependencies"]]
    packed = set()
    while pending:
        requirement = pending.pop()
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue
        distribution = metadata.distribution(requirement.name)
        if distribution.name in packed:
            continue
        packed.add(distribution.name)
        pending += map(Requirement, distribution.requires or ())
        files = {".dist-info/METADATA": distribution.read_text("METADATA").encode()}
        for file in distribution.files:
            if file.name == "uv" and file.parent.name == "bin":
                files[f"uv-{distribution.version}.data/scripts/uv"] = file.read_binary()
            elif not re.search(r"^\.\.|\.dist-info/|\.pyc$|/tests/", str(file)):
                files[str(file)] = file.read_binary()
        wheel = Wheel(distribution.name, distribution.version, files)
        (directory / wheel.file_name).write_bytes(wheel.archive())

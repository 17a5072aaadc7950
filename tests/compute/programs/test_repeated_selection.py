"""The checks before a script's files are selected, and the source of its later jobs."""

import os
from dataclasses import replace

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.script_files import (
    ScriptUse,
    check_extra_paths,
    select_script_files,
)


@pytest.fixture
def use(tmp_path):
    working = tmp_path / "project/src"
    working.mkdir(parents=True)
    for name in ("../pyproject.toml", "../table", "../../outside", "helper.py", "late.py"):
        (working / name).touch()
    (working / "train.py").write_text("import helper, late")
    loaded = [("helper", str(working / "helper.py"))]
    return ScriptUse(
        working / "train.py", working, [working], (), FileAccesses(), (), found_files=loaded
    )


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("absent", "cannot be read"),
        ("../absent", "cannot be read"),
        ("pipe", "not a regular file"),
        ("../../outside", "not in the program's directory"),
    ],
)
def test_wrong_extra_path_is_refused(use, name, error):
    os.mkfifo(use.working / "pipe")

    with pytest.raises(ProgramError, match=error):
        check_extra_paths(replace(use, extra=[use.working / name]))


@pytest.mark.parametrize("name", [".", "../table"])
def test_extra_path_in_the_project_is_accepted(use, name):
    check_extra_paths(replace(use, extra=[use.working / name]))


def test_later_job_gets_only_the_edits_of_modules_that_are_not_loaded(use):
    first = select_script_files(use).bundle.files
    for path in use.working.glob("*.py"):
        path.write_text("edited = True")

    assert select_script_files(use).bundle.files == {**first, "src/late.py": b"edited = True"}

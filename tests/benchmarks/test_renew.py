"""The benchmarks page and its renewal."""

import re
import shlex
from pathlib import Path

import pytest

from renew import MEASURED, PAGE, ROOT, renew, replaced

SMALL_PAGE = """\
Two ways. Measured on 2026-12-01 with `python one.py
--fast` (this one, 2 cores):

| a | b |
| --- | ---: |
| x | 1 |

Measured on 2026-12-02 with `python two.py` (this one, 2 cores):

| a | b |
| --- | ---: |
| x | 2 |

The end.
"""


@pytest.mark.parametrize(
    "command",
    [found["command"] for found in MEASURED.finditer(PAGE.read_text(encoding="utf-8"))],
    ids=lambda command: " ".join(command.split()[1:]),
)
def test_documented_command_uses_existing_script_and_options(command: str) -> None:
    python, script, *arguments = shlex.split(command)
    source = (ROOT / script).read_text(encoding="utf-8")
    assert python == "python"
    assert [word for word in arguments if word[:2] == "--" and f'"{word}"' not in source] == []


def test_renewal_replaces_only_the_table_of_its_command() -> None:
    command = "python one.py\n--fast"
    page = replaced(
        SMALL_PAGE, command, "| a |\n| --- |\n| y |\n", "2027-01-01", "another, 4 cores"
    )
    assert page == SMALL_PAGE.replace(
        "2026-12-01 with `python one.py\n--fast` (this one, 2 cores)",
        "2027-01-01 with `python one.py\n--fast` (another, 4 cores)",
    ).replace("| a | b |\n| --- | ---: |\n| x | 1 |", "| a |\n| --- |\n| y |")


def test_page_is_unchanged_when_command_prints_no_table(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(SMALL_PAGE, encoding="utf-8")
    assert renew("python -c pass", page) == 1
    assert page.read_text(encoding="utf-8") == SMALL_PAGE


def test_renewal_writes_table_with_date_and_machine(
    tmp_path: Path,
) -> None:
    command = "python -c \"print('at once\\n| a |\\n| --- |\\n| 7 |')\""
    page = tmp_path / "page.md"
    page.write_text(SMALL_PAGE.replace("python two.py", command), encoding="utf-8")
    assert renew(command, page) == 0
    below = page.read_text(encoding="utf-8").partition("x | 1 |\n\n")[2]
    assert re.match(r"Measured on \d{4}-\d\d-\d\d with `[^`]+` \(.+, \d+ cores\):", below)
    assert below.endswith("\n\n| a |\n| --- |\n| 7 |\n\nThe end.\n")

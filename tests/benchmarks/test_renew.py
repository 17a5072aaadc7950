"""The benchmarks page, its renewal, and the results that the README repeats."""

import re
import shlex
from pathlib import Path

import pytest

from renew import MEASURED, PAGE, ROOT, renew, replaced

README = ROOT / "README.md"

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


def tables(text: str) -> list[list[dict[str, str]]]:
    """Return the tables of a page, with each row keyed by column name."""
    found: list[list[dict[str, str]]] = []
    for block in re.findall(r"(?m)(?:^\|.*\n)+", text):
        head, _, *rows = [
            [cell.strip(" *") for cell in line.split("|")[1:-1]] for line in block.splitlines()
        ]
        found.append([dict(zip(head, row, strict=True)) for row in rows])
    return found


def test_readme_results_match_benchmarks_page() -> None:
    headlines = README.read_text(encoding="utf-8").partition("## Headline figures\n")[2]
    shown = [row for table in tables(headlines.partition("\n## ")[0]) for row in table]
    known = [row for table in tables(PAGE.read_text(encoding="utf-8")) for row in table]

    def is_known(row: dict[str, str]) -> bool:
        """Return whether a row of the page matches this row in all shared columns."""
        return any(
            len(same := row.keys() & other.keys()) > 2
            and all(other[name].startswith(row[name]) for name in same)
            for other in known
        )

    assert shown
    assert [row for row in shown if not is_known(row)] == []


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

"""Rerun the benchmarks of benchmarks/README.md and update its tables.

    python benchmarks/renew.py recovery             # some need root

Each table on that page follows the command that printed it. This script runs every command that
contains one of the given words, and replaces the table, the date and the machine.
"""

import argparse
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from greedw_cli.measuring.bench_train import machine_info

ROOT: Final = Path(__file__).parent.parent
PAGE: Final = ROOT / "benchmarks" / "README.md"
TABLES: Final = r"(?:\|.*\n)+(?:\n(?:\|.*\n)+)*"
MEASURED: Final = re.compile(
    r"(?P<on>Measured\s+on\s+)[^`]+?(?P<by>\s+with\s+`(?P<command>[^`]+)`\s+\()[^)]+\):\n\n"
    rf"{TABLES}"
)


def main() -> int:
    """Run the selected commands in sequence."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "words", nargs="+", metavar="WORD", help="part of a command, such as its file"
    )
    words = parser.parse_args().words
    commands = [found["command"] for found in MEASURED.finditer(PAGE.read_text(encoding="utf-8"))]
    chosen = [each for each in commands if any(word in _as_typed(each) for word in words)]
    if not chosen:
        parser.error(
            f"no command matches; {PAGE.name} has: {', '.join(sorted(map(_as_typed, commands)))}"
        )
    code = 0
    for command in chosen:
        sys.stderr.write(f"{_as_typed(command)}\n")
        code = max(code, renew(command))
    return code


def renew(command: str, page: Path = PAGE) -> int:
    """Run a command, write its tables to the page, and return its exit code.

    A command that misses a goal fails but still prints a table, which is written too.
    """
    program, *arguments = shlex.split(command)
    done = subprocess.run(  # noqa: S603 - a command from our own docs
        [sys.executable if program == "python" else program, *arguments],
        cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    printed = re.findall(rf"(?m)^{TABLES}", done.stdout)
    if not printed:
        sys.stderr.write(
            f"the command printed no table, so the page is unchanged (exit {done.returncode})\n"
        )
        return done.returncode or 1
    here = machine_info()
    machine = f"{here['cpu']}, {here['cores']} cores"
    date = datetime.now(UTC).date().isoformat()
    # Read the page only now, because it may have been edited during the run.
    text = page.read_text(encoding="utf-8")
    page.write_text(replaced(text, command, "\n".join(printed), date, machine), encoding="utf-8")
    return done.returncode


def replaced(page: str, command: str, tables: str, date: str, machine: str) -> str:
    """Return the page with the tables below a command replaced."""

    def write(found: re.Match[str]) -> str:
        if found["command"] != command:
            return found[0]
        return f"{found['on']}{date}{found['by']}{machine}):\n\n{tables}"

    return MEASURED.sub(write, page)


def _as_typed(command: str) -> str:
    return " ".join(command.split())


if __name__ == "__main__":
    sys.exit(main())

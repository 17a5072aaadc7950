"""Measures anew what docs/benchmarks.md shows, and writes it there.

    python benchmarks/renew.py recovery             # some need root

Above each table of that page stands the command that printed it. This runs those in which one of
the given words occurs, and puts what they print in the place of the table, with today's date and
this machine. The README repeats some of these figures, and a test fails where they differ.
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
PAGE: Final = ROOT / "docs" / "benchmarks.md"
TABLES: Final = r"(?:\|.*\n)+(?:\n(?:\|.*\n)+)*"
MEASURED: Final = re.compile(
    r"(?P<on>Measured\s+on\s+)[^`]+?(?P<by>\s+with\s+`(?P<command>[^`]+)`\s+\()[^)]+\):\n\n"
    rf"{TABLES}"
)


def main() -> int:
    """Run what is asked for, one command after the other."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("words", nargs="+", metavar="WORD", help="of a command, such as its file")
    words = parser.parse_args().words
    commands = [found["command"] for found in MEASURED.finditer(PAGE.read_text(encoding="utf-8"))]
    chosen = [command for command in commands if any(word in command for word in words)]
    if not chosen:
        parser.error(f"{PAGE.name} has: {', '.join(sorted(map(_as_typed, commands)))}")
    code = 0
    for command in chosen:
        sys.stderr.write(f"{_as_typed(command)}\n")
        code = max(code, renew(command))
    return code


def renew(command: str, page: Path = PAGE) -> int:
    """Run a command of a page, and put its tables there; return its exit code.

    It may have failed and printed a table all the same: a goal was missed, and that is news.
    """
    program, *arguments = shlex.split(command)
    done = subprocess.run(  # noqa: S603 - what our own page says
        [sys.executable if program == "python" else program, *arguments],
        cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    printed = re.findall(rf"(?m)^{TABLES}", done.stdout)
    if not printed:
        sys.stderr.write(f"no table was printed, and none is replaced (exit {done.returncode})\n")
        return done.returncode or 1
    here = machine_info()
    machine = f"{here['cpu']}, {here['cores']} cores"
    date = datetime.now(UTC).date().isoformat()
    # The page is read only now: somebody may have written on it meanwhile.
    text = page.read_text(encoding="utf-8")
    page.write_text(replaced(text, command, "\n".join(printed), date, machine), encoding="utf-8")
    return done.returncode


def replaced(page: str, command: str, tables: str, date: str, machine: str) -> str:
    """Return the page with other tables below a command."""

    def write(found: re.Match[str]) -> str:
        if found["command"] != command:
            return found[0]
        return f"{found['on']}{date}{found['by']}{machine}):\n\n{tables}"

    return MEASURED.sub(write, page)


def _as_typed(command: str) -> str:
    return " ".join(command.split())


if __name__ == "__main__":
    sys.exit(main())

"""Control characters and markup in text from programs, data and peers are shown as text."""

import io
import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from rich.live import Live
from rich.table import Table
from rich.text import Text

from greedw_cli.console import make_console, print_json, print_line, print_stderr, report_error
from greedw_daemon.system import log_setup

Run = Callable[..., Any]
Capture = pytest.CaptureFixture[str]

FOREIGN = "a\x1b]0;t\x07\x1b[5m\r\x08\x7f\x9b\u202e\u2066[red][/x]:smile:é"
SHOWN = r"a\x1b]0;t\x07\x1b[5m\r\x08\x7f\x9b\u202e\u2066[red][/x]:smile:é"


def has_controls(text: str) -> bool:
    return not re.sub(r"[\t\n]", "", text).isprintable()


@pytest.mark.parametrize("write", [print_line, print_stderr, report_error])
def test_lines_keep_only_newlines_and_tabs(write: Callable[[str], None], capsys: Capture) -> None:
    write(f"{FOREIGN}\r\n\tsecond")
    printed = "".join(capsys.readouterr()).removeprefix("error: ")
    assert printed.expandtabs() == f"{SHOWN}\n\tsecond\n".expandtabs()


def test_json_has_exact_values_and_no_raw_control_character(capsys: Capture) -> None:
    for answer in ({FOREIGN: FOREIGN}, {"path": f"{FOREIGN}\udcff"}):
        print_json(answer)
        printed = capsys.readouterr().out
        assert not has_controls(printed)
        assert json.loads(printed) == answer


def test_console_escapes_text_and_keeps_its_own_colors_and_cursor_movements(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("FORCE_COLOR", "1")
    console, table = make_console(), Table("name", box=None)
    table.add_row(FOREIGN)
    console.print(FOREIGN)
    console.print(Text.assemble("\x1b[5m ", ("own", "red"), " end"))
    with Live(table, console=console, auto_refresh=False) as live:
        live.refresh()
    printed = capsys.readouterr().out
    assert printed.count(SHOWN) >= 2
    assert "\\x1b[5m \x1b[31mown\x1b[0m end" in printed
    assert "\r\x1b[2K" in printed
    assert not has_controls(re.sub(r"\r?\x1b\[(0m|1m|31m|2K|1A|\?25[hl])", "", printed))


@pytest.mark.parametrize(
    "arguments",
    [
        ("export", "--output", FOREIGN),
        ("export", f"--{FOREIGN}"),
        (f"--{FOREIGN}",),
        ("config", "show", FOREIGN),
        ("check", FOREIGN),
    ],
)
def test_errors_quote_arguments_as_text(greedw: Run, arguments: tuple[str, ...]) -> None:
    answer = greedw(*arguments)
    assert answer.code != 0
    assert r"a\x1b" in answer.err
    assert not has_controls(answer.out + answer.err)


def test_check_shows_labels_as_text(greedw: Run, tmp_path: Path) -> None:
    file = tmp_path / "texts.tsv"
    file.write_text("label\ttext\n" + "a\x1b[2J\twarm soup\nb\u202e\tcold soup\n" * 9, "utf-8")
    assert r"(a\x1b[2J 9, b\u202e 9)" in greedw("check", file).out


@pytest.mark.slow
def test_traceback_of_an_unexpected_exception_is_text() -> None:
    code = (
        "from greedw_cli import app, commands\n"
        f"def fail(): raise RuntimeError({FOREIGN!a})\n"
        "commands.app.callback(invoke_without_command=True)(fail)\n"
        "app.main()"
    )
    command = [sys.executable, "-X", "utf8", "-c", code, "paths"]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, timeout=60)
    assert (done.returncode, done.stderr.splitlines()[-1]) == (1, f"RuntimeError: {SHOWN}")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("log_format", log_setup.FORMATS)
def test_daemon_log_has_no_control_characters_except_its_own_colors(
    log_format: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    stream = Terminal()
    log_setup.configure(node="a", log_format=log_format, level="info", stream=stream)
    log_setup.get_logger().error(
        FOREIGN, text=FOREIGN, word="\x1b[5m", peers=[FOREIGN], exc_info=ValueError(FOREIGN)
    )
    logged = stream.getvalue()
    assert ("\x1b[0m" in logged) == (log_format == "auto")
    assert not has_controls(re.sub(r"\x1b\[(0|1|2|3\d)m", "", logged))
    assert "ValueError: a" in logged

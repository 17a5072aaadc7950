"""The owner of a machine is asked once whether other members' programs may run on it."""

import io
from pathlib import Path

import pytest

from greedw_cli.cluster.members import prompt_program_permission, warn_if_overruled
from greedw_daemon.configuration.program_permission import write_program_permission


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("typed", "answer"), [("y", True), ("n", False), ("", False)])
def test_joining_on_a_terminal_asks_and_takes_silence_for_no(
    typed: str, answer: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr", Terminal())
    monkeypatch.setattr("sys.stdin", Terminal(f"{typed}\n"))
    assert prompt_program_permission(tmp_path, None) is answer


def test_nobody_is_asked_who_has_said_it_or_cannot_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr", Terminal())
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert prompt_program_permission(tmp_path, programs=False) is False
    write_program_permission(tmp_path, allowed=True)
    assert prompt_program_permission(tmp_path, None) is None
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert prompt_program_permission(tmp_path / "other", None) is None


def test_owner_is_told_that_a_setting_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    told = Terminal()
    monkeypatch.setattr("sys.stderr", told)
    warn_if_overruled({"programs": "members"}, programs=True)
    warn_if_overruled({"programs": "members"}, None)
    warn_if_overruled({}, programs=True)  # a daemon of an earlier version
    assert told.getvalue() == ""
    warn_if_overruled({"programs": "own"}, programs=True)
    assert "a setting says programs = 'own'" in told.getvalue()

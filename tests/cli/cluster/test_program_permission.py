"""The prompt that asks a machine's owner whether other members' programs may run on it."""

import io
from pathlib import Path

import pytest

from greedw_cli.cluster.members import prompt_program_permission, warn_if_overridden
from greedw_daemon.configuration.program_permission import write_program_permission
from greedw_daemon.control import calls


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("typed", "answer"), [("y", True), ("n", False), ("", False)])
def test_join_prompts_on_a_terminal_and_defaults_to_no(
    typed: str, answer: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr", Terminal())
    monkeypatch.setattr("sys.stdin", Terminal(f"{typed}\n"))
    assert prompt_program_permission(tmp_path, None) is answer


def test_no_prompt_if_permission_is_already_set_or_stdin_is_not_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr", Terminal())
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert prompt_program_permission(tmp_path, programs=False) is False
    write_program_permission(tmp_path, allowed=True)
    assert prompt_program_permission(tmp_path, None) is None
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert prompt_program_permission(tmp_path / "other", None) is None


def test_owner_is_warned_when_a_setting_overrides_the_permission(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stderr = Terminal()
    monkeypatch.setattr("sys.stderr", stderr)
    reply = calls.UpdatePermissions.parse_reply
    warn_if_overridden(reply({"programs": "members"}), programs=True)
    warn_if_overridden(reply({"programs": "members"}), None)
    warn_if_overridden(reply({}), programs=True)  # a daemon of an earlier version
    assert stderr.getvalue() == ""
    warn_if_overridden(reply({"programs": "own"}), programs=True)
    assert "the setting programs = 'own' takes precedence" in stderr.getvalue()

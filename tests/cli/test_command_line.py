import io
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.errors import Exit

Run = Callable[..., Any]

READING = [["status"], ["jobs"], ["topology"], ["events"]]
CHANGING = [
    ["invites"],
    ["revoke", "0a1b"],
    ["invite"],
    ["leave"],
    ["evict", "lab-1"],
    ["train", "mnist-2nn"],
    ["stop"],
    ["resume"],
    ["recover"],
    ["bench", "allreduce"],
]
NEED_DAEMON = [
    *READING,
    *CHANGING,
    ["topology", "--explain"],
    ["plan", "--without", "lab-1"],
    ["stop", "job-1"],
    ["jobs", "--follow"],
    ["jobs", "audit"],
    ["events", "--follow"],
]


def test_help_documents_every_exit_code_and_command(greedw: Run) -> None:
    answer = greedw("--help")
    assert answer.code == 0
    text = " ".join(answer.out.replace("│", " ").split())
    for code in (0, 1, 2, 3, 4, 5, 6, 7, 130):
        assert f"{code} " in text.partition("Exit codes:")[2]
    commands = (
        "init",
        "invite",
        "invites",
        "revoke",
        "join",
        "leave",
        "evict",
        "recover",
        "status",
        "train",
        "jobs",
        "stop",
        "resume",
        "topology",
        "events",
        "bench",
        "warm",
    )
    for command in (*commands, "demo"):
        assert f" {command} " in text


def test_version_matches_the_distribution(greedw: Run) -> None:
    answer = greedw("--version")
    assert (answer.code, answer.out) == (0, f"greedw {version('greedw-p2p')}\n")


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", NEED_DAEMON, ids=" ".join)
def test_commands_that_need_the_daemon_exit_with_3_and_say_how_to_start_it(
    command: list[str], greedw: Run, tmp_path: Path
) -> None:
    answer = greedw(*command, "--state-dir", tmp_path)
    assert answer.code == Exit.NOT_RUNNING
    assert answer.out == ""
    assert "error: " in answer.err
    assert f"greedwd --state-dir {tmp_path}" in answer.err
    assert "Traceback" not in answer.err


@pytest.mark.parametrize("command", READING, ids=lambda command: str(command[0]))
def test_json_prints_nothing_on_stdout_when_it_fails(
    command: list[str], greedw: Run, tmp_path: Path
) -> None:
    answer = greedw(*command, "--json", "--state-dir", tmp_path)
    assert (answer.code, answer.out) == (Exit.NOT_RUNNING, "")


def test_state_dir_precedence_is_command_option_then_global_option_then_environment(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    after, before, environment = tmp_path / "after", tmp_path / "before", tmp_path / "environment"
    monkeypatch.setenv("GREEDW_STATE_DIR", str(environment))
    assert str(environment) in greedw("status").err
    assert str(before) in greedw("--state-dir", before, "status").err
    assert str(after) in greedw("--state-dir", before, "status", "--state-dir", after).err


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "arguments",
    [
        ["no-such-command"],
        ["status", "--no-such-option"],
        ["train"],
        ["train", "mnist-2nn", "--batch", "0"],
        ["train", "mnist-2nn", "--lr", "0"],
        ["train", "mnist-2nn", "--lr", "nan"],
        ["train", "mnist-2nn", "--lr", "inf"],
        ["train", "mnist-2nn", "--lr", "1.1e5"],
        ["train", "mnist-2nn", "--seed", "-1"],
        ["train", "mnist-2nn", "--seed", str(2**62)],
        ["train", "mnist-2nn", "--data", ""],
        ["train", "mnist-2nn", "--data", __file__],
        ["train", "mnist-2nn", "--momentum", "1"],
        ["invite", "--ttl", "soon"],
        ["invite", "--ttl", "0s"],
        ["invite", "--ttl", "31d"],
        ["evict"],
        ["invite", "--uses", "0"],
        ["join"],
        ["join", ""],
        ["doctor", "example.org:80"],
        ["join", "gw1-x", "--token-file", "-"],
        ["join", "--token-file", "/dev/null/token"],
        ["demo", "--nodes", "0"],
    ],
    ids=" ".join,
)
def test_usage_error_exits_with_2_and_prints_nothing_on_stdout(
    arguments: list[str], greedw: Run, tmp_path: Path
) -> None:
    answer = greedw("--state-dir", tmp_path, *arguments)
    assert (answer.code, answer.out) == (Exit.WRONG_USAGE, "")
    assert answer.err


def test_join_finds_the_token_in_standard_input(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = "output of invite\ngw1-nonsense\n".encode("utf-16")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    answer = greedw("join", "--token-file", "-", "--state-dir", tmp_path / "node")
    assert answer.code == Exit.REFUSED
    assert "the token is mistyped" in answer.err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["train", "mnist-2nn", "--lr", "1e30"], "above 0 and at most 100000"),
        (["resume", "--lr", "-1"], "above 0 and at most 100000"),
        (["resume", "--lr", "nan"], "above 0 and at most 100000"),
        (["resume", "--local-steps", "auto"], "only greedw train takes auto"),
        (["resume", "--local-steps", "0"], "a whole number from 1 to 1,000,000"),
        (["train", "mnist-2nn", "--data", __file__], "is a file"),
        (["train"], "greedw train KIND, where KIND is one of: mnist-2nn, mnist-cnn, text-cnn"),
        (["invite", "--ttl", "31d"], "valid for 1s to 30d"),
        (["invite", "--ttl", "0s"], "from 1s to 30d"),
    ],
)
def test_usage_errors_have_readable_messages(
    arguments: list[str], expected: str, greedw: Run
) -> None:
    errors = greedw(*arguments).err.replace("│", " ")
    assert expected in " ".join(errors.split())


@pytest.mark.parametrize(
    ("directory", "expected"),
    [("", "is empty"), ("~nobody9/x", "starts with a home directory that")],
)
def test_invalid_state_dir_is_a_usage_error_before_and_after_the_command(
    directory: str, expected: str, greedw: Run
) -> None:
    for arguments in (["status", "--state-dir", directory], ["--state-dir", directory, "status"]):
        answer = greedw(*arguments)
        assert answer.code == Exit.WRONG_USAGE
        assert expected in " ".join(answer.err.replace("│", " ").split())


@pytest.mark.parametrize("command", ["status", "init", "jobs"])
def test_state_dir_that_is_a_file_is_a_usage_error(
    command: str, greedw: Run, tmp_path: Path
) -> None:
    path = tmp_path / "file"
    path.touch()
    answer = greedw(command, "--state-dir", path)
    assert answer.code == Exit.WRONG_USAGE
    assert f"{path} is not a directory" in answer.err


def test_train_prints_no_start_message_if_the_start_fails(greedw: Run, tmp_path: Path) -> None:
    answer = greedw("train", "mnist-2nn", "--state-dir", tmp_path)
    assert answer.err.startswith("error: ")


@pytest.mark.parametrize("content", ["", " \n"], ids=["empty", "blank"])
def test_empty_token_file_is_a_usage_error(content: str, greedw: Run, tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(content, encoding="utf-8")
    answer = greedw("join", "--token-file", path, "--state-dir", tmp_path / "node")
    assert answer.code == Exit.WRONG_USAGE
    assert "token file" in answer.err


def test_demo_refuses_to_keep_files_in_a_non_empty_directory(greedw: Run, tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    answer = greedw("demo", "--keep", tmp_path)
    assert answer.code == Exit.FAILED
    assert "not empty" in answer.err
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


def test_help_wraps_at_the_terminal_width(greedw: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    lines = [line.strip() for line in greedw("bench", "kernels", "--help").out.splitlines()]
    begins = next(line for line in lines if line.startswith("A step is a forward"))
    follows = lines[lines.index(begins) + 1]
    # The next word did not fit on the line.
    assert len(begins) + 1 + len(follows.split()[0]) > 76


def test_unusable_data_exits_with_6_with_or_without_a_daemon(greedw: Run, tmp_path: Path) -> None:
    output, names = tmp_path / "ranks.tsv", tmp_path / "names.gz"
    assert greedw("pagerank", "--names", names, "--output", output).code == Exit.INCOMPATIBLE


def test_next_step_is_printed_on_stderr(greedw: Run, tmp_path: Path) -> None:
    answer = greedw("init", "--state-dir", tmp_path / "node")
    assert len(answer.out.splitlines()) == 1
    assert answer.err.startswith("Next: ")

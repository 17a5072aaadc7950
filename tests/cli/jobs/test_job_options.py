"""Options of ``greedw train``, from the command line and from a file."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer

from greedw_cli.jobs.job_options import build_request
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.errors import DaemonError, Exit

Run = Callable[..., Any]

FILE = """\
kind = "mnist-cnn"
data = "digits"
epochs = 20
lr = 1
optimizer = "adamw"
weight-decay = 0.05
schedule = "cosine"
warmup-rounds = 100
target-accuracy = 0.985
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "job.toml"
    path.write_text(FILE, encoding="utf-8")
    return path


def test_file_sets_options_and_the_command_line_overrides_them(file: Path) -> None:
    request = build_request({"epochs": 3, "weight-decay": None, "optimizer": "adam"}, file)
    assert request == {
        "kind": "mnist-cnn",
        "data_dir": str(file.parent / "digits"),
        "epochs": 3,
        "learning_rate": 1.0,
        "optimizer": "adam",
        "weight_decay": 0.05,
        "schedule": "cosine",
        "warmup_rounds": 100,
        "target_accuracy": 0.985,
    }
    assert JobRequest.parse(request).epochs == 3


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("weight_decay = 1", "did you mean 'weight-decay'"),
        ("optimiser = 'adam'", "did you mean 'optimizer'"),
        ("xyz = 1", "valid keys: kind, epochs"),
        ("[optimizer]\nkind = 'adam'", "one of: sgd, momentum"),
        ("optimizer = 'lion'", "one of: sgd, momentum"),
        ("epochs = 2.5", "whole number from 1"),
        ("epochs = true", "whole number from 1"),
        ("lr = nan", "above 0"),
        ("lr = 'much'", "above 0"),
        ("epochs = '2.5'", "whole number from 1"),
        ("[train]\nepochs = 5", "sections are not supported"),
        ("target-accuracy = 98", "0.98 is 98 %"),
        ("data = ' '", "must not be empty"),
        ("epochs = ", "is not valid TOML"),
        ("# \x81", "is neither UTF-8"),
    ],
)
def test_error_in_a_file_is_reported_with_its_path(
    line: str, expected: str, tmp_path: Path
) -> None:
    path = tmp_path / "job.toml"
    path.write_text(line, encoding="latin-1")
    with pytest.raises(typer.BadParameter) as caught:
        build_request({"kind": "mnist-2nn"}, path)
    assert expected in caught.value.message
    assert str(path) in caught.value.message + str(caught.value.param_hint)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_numbers_may_be_quoted_and_paths_expand_the_home_directory(
    encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    path = tmp_path / "job.toml"
    text = (
        "# for the café\nkind = 'text-cnn'\nepochs = '5'\nbatch = 50.0\nlr = '1e-3'\ndata = '~/t'"
    )
    path.write_text(text, encoding=encoding)
    assert build_request({}, path) == {
        "kind": "text-cnn",
        "epochs": 5,
        "batch": 50,
        "learning_rate": 0.001,
        "data_dir": str(tmp_path / "home" / "t"),
    }


def test_data_may_be_a_file_for_texts_but_not_for_digits(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text("data = 'texts.tsv'\nstatic = true", encoding="utf-8")
    (tmp_path / "texts.tsv").touch()
    request = build_request({"kind": "text-cnn"}, tmp_path / "job.toml")
    texts = str(tmp_path / "texts.tsv")
    assert request == {"kind": "text-cnn", "data_dir": texts, "static": True}
    with pytest.raises(typer.BadParameter, match="specify the directory that contains it"):
        build_request({"kind": "mnist-2nn", "data": texts}, None)


def test_data_path_may_be_invalid_utf8(tmp_path: Path) -> None:
    directory = tmp_path / os.fsdecode(b"caf\xe9")
    directory.mkdir()
    url = f"{tmp_path.as_uri()}/caf%E9"
    (directory / "job.toml").write_text("data = 'digits'", encoding="utf-8")
    (tmp_path / "job.toml").write_text(f"data = '{url}/digits'", encoding="utf-8")
    expected = {"kind": "mnist-2nn", "data_dir": f"{url}/digits"}
    assert build_request({"kind": "mnist-2nn"}, directory / "job.toml") == expected
    assert build_request({"kind": "mnist-2nn"}, tmp_path / "job.toml") == expected
    assert build_request({"kind": "mnist-2nn", "data": str(directory / "digits")}, None) == expected


def test_unreadable_or_oversized_config_file_is_rejected(tmp_path: Path) -> None:
    large = tmp_path / "large"
    large.write_bytes(b"#" * 100_000)
    for path, expected in ((tmp_path, "cannot be read"), (large, "too large")):
        with pytest.raises(typer.BadParameter, match=expected):
            build_request({"kind": "mnist-2nn"}, path)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "one of: mnist-2nn, mnist-cnn"),
        (["mnist-3nn"], "one of: mnist-2nn, mnist-cnn"),
        (["mnist-2nn", "--optimizer", "lion"], "adamw"),
        (["mnist-2nn", "--weight-decay", "-1"], "from 0 to 1000"),
        (["mnist-2nn", "--clip-norm", "nan"], "0 to disable clipping"),
        (["mnist-2nn", "--evaluate-every", "0"], "whole number from 1"),
        (["mnist-2nn", "--config", "/nowhere/job.toml"], "No such file"),
    ],
)
def test_invalid_options_have_readable_errors(
    arguments: list[str], expected: str, greedw: Run
) -> None:
    answer = greedw("train", *arguments)
    assert answer.code == Exit.WRONG_USAGE
    assert expected in " ".join(answer.err.replace("│", " ").split())


def test_program_path_is_relative_to_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    file.write_text('kind = "tiny.py"\nmicro-batch = 4\nprecision = "bfloat16"\n', encoding="utf-8")
    request = build_request({}, file)
    assert request == {
        "kind": str(tmp_path / "tiny.py"),
        "micro_batch": 4,
        "precision": "bfloat16",
    }
    assert build_request({"kind": "other.py"}, file)["kind"] == os.path.abspath("other.py")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"kind": "program"}, "unknown job kind 'program'"),
        ({"kind": "program", "program": "../../etc"}, "program"),
        ({"kind": "program", "program": "0" * 32, "data_dir": "/srv"}, "reads its own data"),
        ({"kind": "mnist-2nn", "micro_batch": 4}, "not a program"),
        ({"kind": "mnist-2nn", "precision": "bfloat16"}, "not a program"),
    ],
)
def test_programs_and_built_in_models_reject_each_others_options(
    fields: dict[str, Any], expected: str
) -> None:
    with pytest.raises(DaemonError, match=expected) as refused:
        JobRequest.parse(fields)
    assert refused.value.exit_code == Exit.WRONG_USAGE


@pytest.mark.parametrize(("value", "steps"), [("auto", 0), ("17", 17)])
def test_local_steps_accept_a_number_or_auto_on_the_command_line_and_in_a_file(
    value: str, steps: int, tmp_path: Path
) -> None:
    assert build_request({"kind": "mnist-2nn", "local-steps": value}, None)["local_steps"] == steps
    file = tmp_path / "job.toml"
    file.write_text(f'kind = "mnist-2nn"\nlocal-steps = {value if steps else repr(value)}\n')
    assert build_request({}, file)["local_steps"] == steps


@pytest.mark.parametrize("value", ["0", "-3", "many", "1.5", "9" * 30])
def test_invalid_local_steps_are_rejected_with_the_valid_range(value: str) -> None:
    with pytest.raises(typer.BadParameter, match="from 1 to 1,000,000, or auto"):
        build_request({"kind": "mnist-2nn", "local-steps": value}, None)

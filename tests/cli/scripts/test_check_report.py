"""The times, the bottleneck and the command that ``greedw check`` prints for a script."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from typer.testing import CliRunner

from greedw_cli.commands import app
from greedw_cli.scripts.check_result import CheckResult
from greedw_cli.scripts.command import check
from greedw_cli.scripts.command.check_report import Absence, CheckReport
from greedw_daemon.jobs.pending.records import FleetForecast, MachineForecast
from greedw_daemon.jobs.replies import StepLimit
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.cluster.log.hand_over import remaining_us

S = 1_000_000
COMMAND = b"train.py", b"a b"
RECORD = RunRecord(b"/", COMMAND, 0, options=b"{}", python_arguments=COMMAND)
MACHINES = MachineForecast("attic", 2 * S, 8, 940), MachineForecast("desk", 4 * S, 4, 94)
FLEET = FleetForecast(0, MACHINES, 2 * S, 14 * S // 10, S // 10, 10**6, 1450 * S, 1450 * S)


def report(fleets=(FLEET,), obstacle=""):
    result = CheckResult("attic", 1_005, 20.0, 2_000.0, 8.0, fleets, obstacle)
    return CheckReport(result, RECORD, Absence("There is no cluster", "greedw up HOST"))


def test_text_has_speeds_shares_times_and_one_command():
    assert list(report().lines()) == [
        "machine    step  speed        link  share",
        "attic    2.00 s   1.00  940 Mbit/s   67 %",
        "desk     4.00 s   0.50   94 Mbit/s   33 %",
        "",
        "For 1,005 steps, without evaluating and saving:",
        "  python                0:33:40",
        "  greedw run            0:24:38",
        "Bottleneck: computation. A step takes 1.40 s instead of 2.00 s.",
        "To type: greedw run train.py 'a b'",
    ]


ALONE = {"step_us": 2 * S, "run_us": 2_000 * S, "fastest_us": 2_000 * S}


@pytest.mark.parametrize(
    ("changes", "bottleneck", "command"),
    [
        (ALONE, "computation", "python"),
        (ALONE | {"step_us": S}, "start", "python"),
        (ALONE | {"exchange_us": 9 * S}, "network", "python"),
        (
            ALONE | {"exchange_us": 9 * S, "fastest_us": 1_500 * S},
            "network",
            "greedw run --fastest",
        ),
        (ALONE | {"step_limit": StepLimit(1, 2, 8, has_whole_batches=True)}, "batch", "python"),
        ({"exchange_us": S, "fastest_us": 900 * S}, "network", "greedw run"),
    ],
)
def test_fastest_is_recommended_only_if_nothing_else_gains(changes, bottleneck, command):
    found = report([replace(FLEET, **changes)]).as_object()

    assert found["forecasts"][0]["bottleneck"] == bottleneck
    assert found["command"] == f"{command} train.py 'a b'"


def test_assumed_machines_fit_into_80_columns():
    fleets = [replace(FLEET, assumed_mbit=mbit, fastest_us=900 * S) for mbit in (100, 10_000)]

    lines = list(report(fleets).lines())

    assert max(map(len, lines)) <= 80
    assert lines[-1] == "To type: greedw up HOST"


def test_obstacle_with_its_own_command_gets_no_second_one():
    assert len(list(report((), "it needs ranks. Run: greedw run --ranks all x").lines())) == 1


@given(st.lists(st.integers(1, 10**8), min_size=7, max_size=7))
def test_run_is_forecast_to_hand_over_only_if_that_saves_time(values):
    alone_us, _, steps, *_ = values

    assert remaining_us(*values) <= steps * alone_us


@pytest.mark.parametrize(
    ("words", "arguments", "as_json"),
    [
        ("train.py --seed 3 --batch 7 -h", "--seed 3 --batch 7 -h", False),
        ("--json train.py --json x", "--json x", True),
        ("train.py --lr 1 --json", "--lr 1", True),
        ("train.py x --state-dir . --json", "x", True),
        ("train.py -- --json", "--json", False),
        ("--with helper.py train.py --with x", "--with x", False),
        ("--kind script program.py --seed 3", "--seed 3", False),
    ],
)
def test_words_after_a_script_are_its_own(tmp_path, monkeypatch, words, arguments, as_json):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("model = data = 0\ndef loss(): ...\ngreedw.train()")
    (tmp_path / "helper.py").touch()
    (tmp_path / "program.py").write_text("def model(): ...\ndef data(): ...\ndef loss(): ...")
    calls = []
    monkeypatch.setattr(check, "_check_script", lambda *given: calls.append(given))

    done = CliRunner().invoke(app, ["check", *words.split()])

    assert done.exit_code == 0, done.output
    assert (calls[0][0][1:], calls[0][-1]) == (arguments.split(), as_json)


@pytest.mark.parametrize(
    ("source", "is_script"),
    [
        ("import data, model\nfor x in data.all: loss = model.f(x); loss.backward()", True),
        ("from torch.utils import data\ndef loss(): ...\nTrainer().fit(data)", True),
        ("from trainings import *\nmain()", True),
        ("from parts import *\nif __name__ == '__main__': loss().backward()", False),
        ("from parts import data, loss, model\nTrainer", False),
        ("import trainings\ndef model(): ...\ndef data(): ...", False),
        ("def loss(): ...\ndef data(): ...\nfor step in greedw.train(): ...", True),
        ("forest.fit(rows)", False),
        ("while True: pass", False),
        ("Trainer(", False),
    ],
)
def test_only_a_file_that_trains_by_itself_is_run_as_a_script(tmp_path, source, is_script):
    (tmp_path / "parts.py").write_text("def model(): ...\ndef data(): ...\ndef loss(): ...")
    (tmp_path / "trainings.py").write_text("def main(): Trainer().train()")
    (tmp_path / "main.py").write_text(source)

    assert check.names_script(tmp_path / "main.py") == is_script

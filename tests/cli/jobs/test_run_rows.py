"""The rows of runs in all views, and the choice of several runs."""

import pytest
from msgspec.structs import replace
from rich.cells import cell_len
from rich.console import Console

from greedw_cli.jobs.job_choice import choose_several
from greedw_cli.jobs.run_rows import count_text, print_table, run_rows, table_lines
from greedw_cli.jobs.run_waits import awaited_by_default
from greedw_cli.observation.top import TopScreen
from greedw_cli.status_details import NodeDetails
from greedw_cli.web.status_text import activity_of, headline_of
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.status import OwnProgress, RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.errors import DaemonError
from tests.support.cli.node_details import node
from tests.support.statuses import status_with

COMMAND = "train.py --data /data/flowers --epochs 30 --lr {0} --out results/lr{0}"
RESULT = "epoch 30 of 30, training loss 0.0312, accuracy: 0.897"


def whole(number, state="finished", command="train.py", output="", started=0, **details):
    code = {"finished": 0, "failed": 1}.get(state)
    return RunStatus(
        f"train-{number:06}",
        RunState(state),
        command,
        "laptop",
        True,
        started,
        is_closed=state == "finished",
        whole=WholeRunDetails("desk", code, **details),
        seconds=None if state == "queued" else 200,
        last_output=output,
    )


def table(*runs, width=80):
    return table_lines(run_rows(node(runs=runs), runs), width)


def test_sweep_keeps_its_rates_and_results_in_80_columns_with_open_runs_first():
    assert table(
        whole(1, "finished", COMMAND.format(0.001), RESULT, outcome=("1 file has arrived",)),
        whole(2, "queued", COMMAND.format(0.03), ahead="train-000003 (age 3 min)"),
        whole(3, "running", COMMAND.format(0.01), "41%|████ | 2050/5000"),
    ) == [
        "run           state     on     time  arguments   last output",
        "train-000003  running   desk  3 min  --lr 0.01   41% 2050/5000",
        "train-000002  queued    desk         --lr 0.03   behind train-000003 (age 3 min)",
        "train-000001  finished  desk  3 min  --lr 0.001  .. loss 0.0312, accuracy: 0.897",
    ]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("Epoch 1: 41%|████▏     | 41/100 [00:01<00:02]", "Epoch 1: 41% 41/100 [00:01<00:02]"),
        ("0%| | 0/100", "0% 0/100"),
        ("45%|####5     | 4.5M/10M", "45% 4.5M/10M"),
        ("5/10 [=====>........] - loss: 0.3", "5/10 - loss: 0.3"),
        ("1/99 [..............] - loss: 0.3", "1/99 - loss: 0.3"),
        ("5/10 ━━━━━━━━━━━━━━━━━━━━ 1s 9ms/step", "5/10 1s 9ms/step"),
        ("Training ━━━━━━━╺━━━━━━ 50% 0:01", "Training 50% 0:01"),
        *(
            (line, line)
            for line in (
                "train 50%|acc 0.9|val 0.8",
                "train 50%|5|val 0.8",
                "==========",
                "========== 3 passed ==========",
                "━━━━━━━━━━ 3 results ━━━━━━━━━━",
            )
        ),
    ],
)
def test_last_output_loses_only_the_graphic_part_of_a_progress_bar(line, shown):
    runs = (whole(1, output=line),)
    assert run_rows(node(runs=runs), runs)[0].output == shown


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["--learning-rate 0.1 --batch-size 8", "--learning-rate 0.2 --batch-size 16"], "0.1 8"),
        (["--epochs 30 --lr 0.001", "--epochs 50 --lr 0.002"], "epochs=30 lr=0.001"),
        (["--config configs/experiments/small.yaml", "--config configs/x/y.yaml"], "small.yaml"),
        (["--lr 0.1 --augment", "--lr 0.1"], "--augment"),
        (["--seed 1 --lr 0.1", "--seed 1 --lr 0.01", "--seed 0 --lr 0.1"], "--seed 1 --lr 0.1"),
        (["lr=0.1 run.dir=out/0.1", "lr=0.2 run.dir=out/0.2"], "lr=0.1"),
        (["--lr 0.1 'a...", "--lr 0.2 'a..."], "--lr 0.1"),
        (["--lr 0.1"], "--lr 0.1"),
        (["--lr 0.1 --out runs/0.1", "--out runs/first"], "lr=0.1 out=runs/0.1"),
    ],
)
def test_arguments_that_tell_runs_apart_survive(commands, expected):
    runs = [whole(n, command=f"train.py {one}", output=RESULT) for n, one in enumerate(commands)]
    assert f"3 min  {expected}  " in table(*runs)[1]


def test_shell_command_keeps_its_option():
    run = whole(1, command=f"sh -c 'python {COMMAND}'", output=RESULT)
    assert "3 min  -c python train.py" in table(run, width=100)[1]


def test_wide_terminal_has_the_whole_command():
    runs = [whole(n, command=COMMAND.format(n), output=RESULT) for n in range(2)]
    assert table(*runs, width=200)[1].endswith(f"{COMMAND.format(0)}  {RESULT}")


def test_wide_and_control_characters_keep_a_row_on_one_line():
    _, row = table(whole(1, command="train.py 'a\nb\x1b[2J' " + "長" * 50, output="正" * 90))
    assert (cell_len(row) <= 80, row.isprintable()) == (True, True)


def test_warnings_and_failures_are_shown_once_for_all_their_runs():
    conflict = "warning: conflict: the run's version is in greedw-runs/train-00000{}/files"
    lines = table(
        *(whole(n, outcome=("1 file has arrived", conflict.format(n))) for n in range(3)),
        whole(4, "failed", problems=("it was killed",)),
        width=200,
    )
    assert [line.strip() for line in lines if line.startswith(" ")] == [
        f"{conflict.format(0)} (also for 2 runs below)",
        "it was killed",
        "exit code 1; to run its old source again: greedw resume train-000004",
    ]


def test_command_of_a_note_is_never_split(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    note = f"To start it on another machine: cd /p && greedw run --on any {COMMAND}"
    run = whole(1, "failed", problems=(note,), is_lost=True)
    print_table(run_rows(node(runs=(run,)), [run]))
    assert f"  {note}" in capsys.readouterr().out.splitlines()
    assert table(run)[2:] == ["  its host is lost; greedw jobs train-000001 says how to continue"]


def test_time_of_a_lost_run_is_called_unknown():
    run = replace(whole(1, "failed", is_lost=True), seconds=None)
    assert table(run)[1].split()[:4] == ["train-000001", "failed", "desk", "unknown"]


def test_script_that_trains_alone_shows_its_reason():
    run = replace(whole(1, "running"), whole=None, own_steps=OwnProgress(3, 9), alone_reason="X")
    assert table(run)[2] == "  its script computes the steps itself (3 of 9), because X"


def test_count_is_that_of_the_current_sweep():
    runs = [whole(1), whole(2, started=1000), whole(3, "running", started=1200)]
    assert count_text(runs) == "1 running, 1 finished; 1 other run"


def test_top_and_dashboard_describe_busy_machines(tmp_path):
    runs = (whole(0, "running", output="step 7"), *(whole(n, "queued") for n in range(1, 40)))
    seen = node(runs=runs, jobs=())
    screen = TopScreen(ControlClient(tmp_path, 1), tmp_path)
    screen.update(seen)
    with (console := Console(width=80)).capture() as top:
        console.print(screen.render(80, 24))
    assert len(top.get().splitlines()) == 24
    assert "step 7" in top.get()
    assert "compute" not in top.get()
    assert headline_of(seen).sentence == "40 runs: 1 running, 39 queued."
    assert [activity_of(seen, one) for one in ("desk", "shed")] == ["runs train-000000", "ready"]


def known(*runs):
    return replace(NodeDetails.of(status_with()), runs=runs)


def chosen(*given, elsewhere=None):
    runs = whole(1), whole(2, "running"), replace(whole(3, "running"), is_local=False)
    found, _ = choose_several(
        known(*runs), given, lambda run: not run.has_ended, "stopped", elsewhere or {}
    )
    return [run.id for run in found]


def test_pattern_chooses_only_eligible_runs_of_this_machine():
    assert chosen("train-*") == ["train-000002"]
    assert chosen("train-000003", "*", "train-000002") == ["train-000002", "train-000003"]


def test_only_an_id_chooses_a_run_of_another_project():
    elsewhere = {"train-000002": "/other"}
    assert chosen("train-000002", "train-000003", elsewhere=elsewhere)[0] == "train-000002"
    with pytest.raises(DaemonError, match="no run of this project") as raised:
        chosen("train-*", elsewhere=elsewhere)
    assert raised.value.hint.endswith("other projects: train-000002 (/other)")


@pytest.mark.parametrize(
    ("word", "text"), [("train", "more than one"), ("x", "no job"), ("*3", "matches no run")]
)
def test_one_bad_word_chooses_nothing(word, text):
    with pytest.raises(DaemonError, match=text):
        chosen("train-000002", word)


def test_follow_omits_a_lost_run_only_after_its_new_submission():
    lost = [whole(n, "failed", f"train.py {n}", is_lost=True) for n in (1, 2)]
    again = whole(3, "running", "train.py 1", started=9)
    assert awaited_by_default(known(*lost, again)) == [lost[1], again]


def test_follow_reports_a_sweep_whose_runs_were_all_stopped():
    stopped = [whole(n, "stopped", source="new") for n in (2, 3)]
    assert awaited_by_default(known(whole(1, source="old"), *stopped)) == stopped


def test_follow_counts_an_early_failure_unless_the_source_was_edited_since():
    runs = (
        whole(1, "failed", source="old"),
        whole(2, "failed", source="new"),
        whole(3, "stopped", source="new"),
        replace(whole(4, "running"), is_local=False),
        whole(5, "running", source="new"),
    )
    assert [run.id for run in awaited_by_default(known(*runs))] == ["train-000002", "train-000005"]

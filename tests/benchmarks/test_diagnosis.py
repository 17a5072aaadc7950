"""The counts, the time budgets and the background load of the wall-clock benchmark."""

import multiprocessing

import msgspec
import pytest

from contest.bursts import bursts
from contest.cells import Cell, Point, Results
from contest.contention import Contention
from contest.counts import Counts, count_events, warm_up_end_s
from contest.diagnosis import diagnosis_tables
from contest.rows import ROWS
from greedw_cli.jobs.time_text import comparison_text
from greedw_daemon.history.metrics_log import RoundMetrics
from greedw_p2p.cluster.node.status import TimeComparison


def log(*events):
    return "".join(
        f'timestamp=1970-01-01T00:00:{at_s:02}.000000Z level=info node=a event="{name}" {fields}\n'
        for at_s, name, fields in events
    )


def test_warm_up_ends_with_the_rounds_if_the_script_is_behind():
    rounds = (RoundMetrics(100.5 + n, n, 0.1, 24, 2.0, None, 4) for n in (19, 20, 21))
    metrics = msgspec.json.Encoder().encode_lines(rounds).decode()
    assert warm_up_end_s([(19, 150), (20, 160)], [metrics]) == 120.5
    assert warm_up_end_s([(19, 150), (20, 160)], []) == 160
    assert warm_up_end_s([(19, 150)], []) is None


def test_changes_count_once_between_the_warm_up_and_the_end_of_the_last_job():
    shared = [
        (1, "job started", "job=first"),
        (5, "leader changed", "entry=3"),
        (11, "job stopped", "job=first"),
        (12, "job started", "job=second"),
        (13, "tree changed", "entry=30"),
        (14, "mode changed", "entry=31"),
        (15, "state installed", "job=second entry=31"),
    ]
    end = [(30, "job finished", "job=second"), (31, "state installed", "job=second entry=90")]
    logs = [
        log(*shared, (16, "shares changed", "entry=40"), (17, "links checked", ""), *end),
        log(*shared, (18, "shares changed", "entry=41"), (19, "tree changed", "entry=50"), *end),
        "Traceback (most recent call last):\n",
    ]
    assert count_events(logs, 10, 50) == Counts(
        trees=2, shares=1, modes=1, state_fetches=2, link_checks=1
    )


@pytest.mark.parametrize(
    "broken", [{"trees": 3}, {"leaders": 1}, {"modes": 1}, {"state_fetches": 1}]
)
def test_rules_allow_only_two_changes_of_the_trees(broken):
    assert Counts(trees=2, shares=5, link_checks=9).keeps_rules
    assert not Counts(**broken).keeps_rules


def test_tables_have_the_counts_and_a_budget_that_adds_up_to_the_total(tmp_path):
    results, row = Results(tmp_path), ROWS["lm"]
    python = Cell("finished", 35, [Point(1, 5, 1), Point(30, 34, 1)])
    results.save(row.varied(0.1, seed=1), "python", python)
    budget = {
        "start_up": 30.04, "computing": 100.04, "communicating": 30.04, "stragglers": 10,
        "state_transfers": 5, "evaluations": 4, "end": 2,
    }  # fmt: skip
    cell = Cell("finished", 183, [Point(1, 30, 1), Point(300, 179.5, 1)], counts=Counts(trees=1))
    cell.status = {"runs": [{"timing": {"queued_seconds": 0, "budget": budget}}]}
    cell.contention = Contention(host_busy=0.5, own_busy=0.4)
    results.save(row, "fastest", cell)
    counts, budgets = (text.splitlines()[2] for text in diagnosis_tables(results, [row]))
    assert counts.endswith(
        "| yes | 0.500 s, 0.50 (`python` with 30 steps) | 50 % (command: 40 %) | - |"
    )
    assert budgets.endswith(
        "30.0 s | 100.1 s | 30.0 s | 10.0 s | 5.0 s | 4.0 s | 3.9 s | 183.0 s |"
    )


def test_cell_without_the_newer_fields_has_empty_columns(tmp_path):
    results, row = Results(tmp_path), ROWS["lm"]
    stored = '{"outcome": "finished", "total_s": 9, "contention": {}, "status": {"runs": [{}]}}'
    results.cell_file(row, "greedw").write_text(stored)
    counts, budgets = diagnosis_tables(results, [row])
    assert counts.endswith(f"| lm, greedw |{' - |' * 10}\n")
    assert budgets.endswith(f"| lm, greedw |{' - |' * 7} 9.0 s |\n")


def test_closing_lines_estimate_is_compared_with_python_also_without_a_job(tmp_path):
    results, row = Results(tmp_path), ROWS["quick"]
    timing = TimeComparison(
        seconds=63, alone_seconds=61.2, queued_seconds=0, best="node-0", training_only=False
    )
    cell = Cell("finished", 63, status={"jobs": [], "runs": [{"timing": None}]})
    cell.read_line(comparison_text(timing), started_s=0)
    results.save(row, "python", Cell("finished", 60))
    results.save(row, "greedw", cell)
    counts, budgets = diagnosis_tables(results, [row])
    assert counts.endswith("| 61.2 s, 1.02 |\n")
    assert budgets.endswith(f"|{' - |' * 7} 63.0 s |\n")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_bursts_end_with_their_context():
    before = set(multiprocessing.active_children())
    with bursts(seed=1):
        (process,) = set(multiprocessing.active_children()) - before
    assert not process.is_alive()

"""The faults, measurements and checks of the soak benchmark."""

import math
import os
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.errors import DaemonError
from long_run.faults import Fault, FaultKind, seeded_faults
from long_run.progress import Period, Progress, fault_table, shared_windows
from long_run.resources import Usage, growth_table, sample_machine
from long_run.result import TOLERANCE, Project, deviation
from soak import GrowingFile

TOGETHER = (6, (2, 2, 2))
LOSSES = ["1 training 2.0", "2 training 1.0", "2 held-out 1.5"]


def progress_of(seconds: list[tuple[int, tuple[int, int, int]]]) -> list[Progress]:
    """Return the points for each second's steps and batches."""
    points = [Progress(0, 0, (0, 0, 0))]
    for steps, batches in seconds:
        last = points[-1]
        totals = tuple(map(sum, zip(last.batches, batches, strict=True)))
        points.append(Progress(last.at_s + 1, last.step + steps, totals))
    return points


def result_of(path: Path, losses: list[str], weight: float = 1.0) -> Project:
    project = Project(path)
    project.output.write_text("".join(f"step {loss} at 0\n" for loss in losses))
    np.save(project.weights, [weight])
    return project


def test_first_18_faults_cover_each_kind_machine_and_length() -> None:
    faults = list(islice(seeded_faults(1), 18))
    assert len({(one.kind, one.machine, one.duration_s > 60) for one in faults}) == 18
    assert faults == list(islice(seeded_faults(1), 18))
    assert faults != list(islice(seeded_faults(2), 18))


def test_fault_costs_its_pause_and_its_slower_steps() -> None:
    points = progress_of([(0, (0, 0, 0))] * 4 + [(4, (2, 2, 0))] * 18 + [TOGETHER] * 30)
    period = Period(Fault(FaultKind.KILL, 2, 10), points)
    (row,) = fault_table([period]).splitlines()[2:]
    assert row == "| kill, another machine | 1 | 10 s | 4 s | 10 s | 10 s |"


@pytest.mark.parametrize(
    "second",
    [(0, (0, 0, 0)), (0, (2, 2, 2)), (4, (2, 2, 0)), (6, (6, 2, 2))],
    ids=["standstill", "script hangs", "idle machine", "abandoned job"],
)
def test_steps_are_not_shared(second: tuple[int, tuple[int, int, int]]) -> None:
    assert not any(shared_windows(progress_of([second] * 20)))


def test_growth_is_that_of_the_longest_lived_process() -> None:
    samples = [Usage(600 * number, "daemon", 7, 100 + number, 30, 4) for number in range(3)]
    samples.append(Usage(1800, "daemon", 8, 90, 20, 4))
    (row,) = growth_table(samples).splitlines()[2:]
    assert row == "| daemon | 20 | 100 / 101 / 102 | 30 / 30 / 30 | 4 / 4 / 4 | - |"


def test_disk_use_counts_hard_links_once(tmp_path: Path) -> None:
    (tmp_path / "state").write_bytes(os.urandom(1 << 20))
    (tmp_path / "link").hardlink_to(tmp_path / "state")
    machine, process = sample_machine(0, "machine 0", [os.getpid()], tmp_path)
    assert machine.disk_mib == pytest.approx(1, abs=0.1)
    assert machine.descriptors == process.descriptors > 0


@pytest.mark.parametrize("losses", [[], LOSSES[1:], LOSSES[:-1], [LOSSES[0], *LOSSES]])
def test_missing_or_repeated_loss_is_an_error(tmp_path: Path, losses: list[str]) -> None:
    with pytest.raises(DaemonError, match="other steps"):
        deviation(result_of(tmp_path / "a", losses), result_of(tmp_path / "b", LOSSES))


@pytest.mark.parametrize(("loss", "weight"), [(1.501, 1), (math.nan, 1), (1.5, 1.001)])
def test_other_loss_or_weight_is_not_tolerated(tmp_path: Path, loss: float, weight: float) -> None:
    python = result_of(tmp_path / "python", LOSSES)
    found = result_of(tmp_path / "found", [*LOSSES[:-1], f"2 held-out {loss}"], weight)
    assert deviation(python, python) == 0
    assert not deviation(found, python) <= TOLERANCE


def test_incomplete_line_is_read_once_it_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "log"
    file = GrowingFile(path)
    assert not file.new_lines()
    path.write_text("one\ntw")
    assert file.new_lines() == "one"
    assert not file.new_lines()
    path.write_text("one\ntwo\n")
    assert file.new_lines() == "two"

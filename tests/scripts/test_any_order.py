"""Each step of a job has the gradient of the script's own batches, whatever the order of its data.

A worker's own analysis and passes run in a fork, with drawn shares. DRAWN_LOSSES sets the number of
slow cases.
"""

import importlib
import math
import os
import random
import runpy
import shutil
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_p2p.compute.analysis import regrouping, sample_scan, splitting
from greedw_p2p.description.passes.costs import PassCosts, PlannedShare
from tests.compute.programs.rounds import Rounds, examine_program
from tests.scripts.forked_jobs import in_fork
from tests.support.scripts.submission import submit

SCRIPT = Path(__file__).with_name("label_samples") / "drawn_loss.py"
PARTS = SCRIPT.with_name("composed_loss.py")
with mock.patch.object(sys, "path", [str(SCRIPT.parent), *sys.path]):
    DRAWN = runpy.run_path(str(SCRIPT))
COMPOSED = sys.modules.pop(PARTS.stem)  # each script imports its own copy
KINDS = 4 * len(DRAWN["HARMLESS"]) + sum(map(len, DRAWN["TRAPS"].values()))

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


class Outcome(NamedTuple):
    case: object
    difference: float
    is_split: bool
    is_regrouped: bool
    fault: str


def own_gradient(case, model, batches):
    """Return the gradient of a plain loop over a step's batches."""
    losses = [DRAWN["loss_of"](case, model, batch) for batch in batches]
    if case.kind == "tokens":
        loss = sum(total for total, _ in losses) / sum(count for _, count in losses)
    else:
        loss = sum(losses) / len(losses)
    model.zero_grad()
    loss.backward()
    return flat(torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters())


def flat(tensors):
    return torch.cat([one.detach().flatten() for one in tensors])


class DrawnRounds(Rounds):
    """Gives each round other shares, with or without a deal. Records the samples of all passes."""

    def __init__(self, spec, draw):
        super().__init__(spec)
        self.draw, self.passes, self.deal = draw, [], ()
        self.program = self.runner._program
        locate = self.program.locate

        def record(step, positions, part, *others):
            self.passes.append(list(part))
            locate(step, positions, part, *others)

        self.program.locate = record

    def share(self, replica, start, count):
        # Without a deal, each machine decides for itself whether regrouping pays.
        self.runner.meter._dealing_losses_ns = [self.draw.choice((-1, -1, 1))] * 9
        self.runner.meter.begin(self.deal)
        return super().share(replica, start, count)

    def drawn_step(self):
        units = math.ceil(len(range(*self.spec.batch_range(self.number))) / self.spec.unit_samples)
        cuts = self.draw.sample(range(1, units), min(self.draw.randrange(3), units - 1))
        shares = [(first, stop - first) for first, stop in pairwise([0, *sorted(cuts), units])]
        costs = PassCosts(self.spec.typical_size, self.draw.choice((0, 8, 60)))
        planned = (PlannedShare(*one, self.draw.randint(1, 4) * 10**6, costs) for one in shares)
        self.deal = tuple(planned) if self.draw.random() < 0.7 else ()
        if len(shares) > 1 and shares[-1][1] > 1 and self.draw.random() < 0.3:  # a machine fails
            first, count = shares.pop()
            shares += (first, 1), (first + 1, count - 1)
        self.step(shares)


def compare(path, options, seed):
    case, draw = DRAWN["draw_case"](seed), random.Random(seed)  # noqa: S311
    torch.set_num_threads(1)
    regrouping._READING_FRACTION_MAX = math.inf
    if draw.random() < 0.7:  # the data stands for a set that is too large to be scanned
        sample_scan._FIRST_SAMPLES = sample_scan._POSITIONS_MAX = 40
        sample_scan._BATCHES_MIN = 2
    if case.parts:  # the comparisons end before the rare samples
        splitting._SAMPLES_TARGET = 16
    spec, _ = examine_program(path, steps=options["steps"], batch=options["batch"])
    rounds = DrawnRounds(spec, draw)
    trained = rounds.program._recipe.model
    model, loader = DRAWN["build"](case)
    batches, difference, fault = list(loader), 0.0, ""
    for first in range(0, len(batches), case.accumulate):
        model.load_state_dict(dict(trained.named_parameters()), strict=False)
        expected = own_gradient(case, model, batches[first : first + case.accumulate])
        rounds.drawn_step()
        if fault := rounds.metric_sums.fault:
            break
        found = (flat(model.parameters()) - flat(trained.parameters())) / DRAWN["LEARNING_RATE"]
        difference = max(difference, float((found - expected).norm() / expected.norm()))
    is_regrouped = any(
        one[0] // case.batch != one[-1] // case.batch or one[-1] - one[0] >= len(one)
        for one in rounds.passes
    )
    return Outcome(case, difference, spec.has_flexible_micro_batch, is_regrouped, fault)


def outcome_of(directory, seed):
    importlib.import_module("torch._dynamo")  # each fork's optimizer would import it
    directory.mkdir()
    shutil.copy(SCRIPT, directory)
    shutil.copy(PARTS, directory)
    path = directory / ".script"
    request = in_fork(partial(submit, path, SCRIPT.name, [str(seed)]))
    return in_fork(partial(compare, path, request, seed))


def outcomes_of(call, tmp_path, seeds):
    outcomes = [call(outcome_of, tmp_path / str(seed), seed) for seed in seeds]

    assert not [one for one in outcomes if not one.difference < 2e-4]
    # Only a batch that no machine can know to be padded fails its step, before any update.
    faults = [one for one in outcomes if one.fault]
    assert all(one.case.has_equal_start and "is padded" in one.fault for one in faults), faults
    return outcomes


def check(call, tmp_path, seeds):
    outcomes = outcomes_of(call, tmp_path, seeds)

    assert all(one.is_split for one in outcomes if one.case.kind in DRAWN["HARMLESS"]), outcomes
    assert 3 * sum(one.is_regrouped for one in outcomes) >= len(outcomes)


@pytest.mark.boundary
def test_some_drawn_trainings_have_the_gradients_of_their_own_batches(call, tmp_path):
    check(call, tmp_path, range(8))


@pytest.mark.timeout(3600)
def test_drawn_trainings_of_each_kind_have_the_gradients_of_their_own_batches(call, tmp_path):
    check(call, tmp_path, range(8, 8 + int(os.environ.get("DRAWN_LOSSES", 3 * KINDS))))


@pytest.mark.timeout(3600)
def test_composed_losses_have_the_gradient_of_python_or_stay_whole(call, tmp_path):
    first = DRAWN["FIRST_COMPOSED_SEED"]
    count = int(os.environ.get("DRAWN_LOSSES", 4 * len(COMPOSED.COUPLINGS)))

    outcomes = outcomes_of(call, tmp_path, range(first, first + count))

    for one in outcomes:
        if one.case.batch > 1:
            assert one.is_split == COMPOSED.is_independent(one.case.parts), one
    split = [one.is_split if one.case.batch > 1 else one.is_regrouped for one in outcomes]
    assert 3 * sum(split) >= len(outcomes)

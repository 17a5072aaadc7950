"""Errors in a program are reported with their cause, a hint and the user's source lines."""

import math
import re
import sys

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import DIGEST_LAYOUT
from greedw_p2p.errors import CheckpointError, DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_data, open_replica
from tests.support.specs import changed_spec

from .conftest import MakeProgram
from .rounds import Rounds, no_step, spec_of
from .sources import HEAD

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

LINEAR = (
    HEAD
    + """
def model():
    return nn.Linear(6, 2)
"""
)
NET = (
    HEAD
    + """
import numpy as np

LATE = False

class Net(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("large", torch.zeros(20_000))
        self.register_buffer("seed", torch.tensor(2**40 + 1))
        self.still = nn.Parameter(torch.ones(2), requires_grad=False)
        self.register_buffer("late", torch.ones(1))

    def forward(self, rows):
        CHANGE
        return super().forward(rows) * self.late

def model():
    return Net()
"""
)


def net(change: str) -> str:
    return NET.replace("CHANGE", change)


def loss(*lines: str) -> str:
    return LINEAR + "\ndef loss(model, batch):\n" + "".join(f"    {line}\n" for line in lines)


LAST = "return cross_entropy(model(batch[0]), batch[1])"
SUM = LAST[:-1] + ", reduction='sum')"


def enable_late_behavior(rounds: Rounds) -> Rounds:
    """Run one round, then enable the behavior that the examination did not see."""
    rounds.step()
    sys.modules["train_it"].LATE = True
    return rounds


@pytest.mark.parametrize(
    ("source", "message", "hint"),
    [
        (
            "def model(): pass\ndef data(): pass",
            r"defines no function loss\(\)",
            "model, data, loss",
        ),
        ("import rarelib", "No module named 'rarelib'", ""),
        (LINEAR + "def data(): return [1, 2, 3]", "list of length 3, not two sets", "train, test"),
        (LINEAR + "def data(): return {'train': []}", "returned dict", "train, test"),
        (LINEAR + "def data(): return [], []", "training data is empty", ""),
        (
            LINEAR + "def data(): return (x for x in 'ab'), []",
            "does not support access by index",
            r"\[i\]",
        ),
        (
            LINEAR + "class Stream(torch.utils.data.IterableDataset):\n"
            "    def __len__(self): return 5\n    def __iter__(self): return iter(())\n"
            "def data(): return Stream(), []",
            "train_it.Stream, which does not support access by index",
            "Dataset or a list",
        ),
        (
            LINEAR + "plain = data\ndef data():\n"
            "    return torch.utils.data.DataLoader(plain()[0]), []",
            "DataLoader, which cannot be indexed",
            "without a loader",
        ),
        (LINEAR + "def data(): return open('nowhere.tsv'), []", "No such file.*nowhere.tsv", ""),
        (
            LINEAR + "def model(): return 'net'",
            r"model\(\) in train_it.py returned str",
            "nn.Module",
        ),
        (LINEAR + "def model(): return nn.ReLU()", "no parameter to be trained", "requires_grad"),
        (LINEAR + "def model(): return nn.Linear(6, 2, dtype=torch.cfloat)", "complex64", "floats"),
        (loss("return 0.5"), "returned float, not a number that PyTorch computed", "mean over"),
        (loss(LAST + ".item()"), "returned float", "as a tensor"),
        (loss("return model(batch[0])"), r"4 numbers, shape \(2, 2\)", "return their mean"),
        (loss("return torch.ones(())"), "does not depend on the model's parameters", "detach"),
        (loss(SUM + ", -len(batch[0])"), "returned the weight -2.0", ""),
        (net("self.seed += 1"), "writes to seed, whose values float32 cannot hold", "up to 2"),
        (
            net("self.large = torch.cat([self.large, rows[:, 0]])"),
            "changes the shape of large",
            "fixed size",
        ),
        (
            LINEAR + "def model():\n    net = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6))\n"
            "    net[1].weight.data = net[0].weight.data\n    return net",
            "0.weight and 1.weight are two parameters with the same memory",
            "assign the parameter itself",
        ),
        (
            LINEAR + "def param_groups(model): return [{'params': [*model.parameters(), 'gain']}]",
            "lists a str that is not a parameter",
            r"parameters\(\)",
        ),
        (
            LINEAR + "def correct(model, batch): return 0.5",
            "returned 0.5 for 2 samples",
            "number of correctly predicted samples",
        ),
        (
            LINEAR + "def param_groups(model): return [{'params': model.weight}]",
            "leaves out bias",
            "requires_grad_",
        ),
        (
            LINEAR + "def param_groups(model): return [{'params': model.parameters(), 'eps': 1}]",
            "sets eps, which cannot be set per group",
            "options of the job",
        ),
        (LINEAR + "exit(3)", "SystemExit: 3", ""),
    ],
)
def test_untrainable_program_is_rejected_before_the_first_round(
    make_program: MakeProgram, source: str, message: str, hint: str
) -> None:
    with pytest.raises(ProgramError, match=f"(?s){message}") as error:
        Rounds(spec_of(make_program(source)))
    assert re.search(hint, error.value.hint)


def test_traceback_shows_only_the_users_lines(make_program: MakeProgram) -> None:
    source = LINEAR + "import nets\ndef model(): return nets.make()"
    path = make_program(
        source, {"nets.py": "from torch import nn\ndef make():\n    return nn.Linear(6)"}
    )
    with pytest.raises(ProgramError) as error:
        open_data(PROGRAM, str(path))
    lines = str(error.value).splitlines()
    assert lines[0].startswith("model() in train_it.py failed: TypeError: ")
    assert lines[1:] == [
        f'  File "train_it.py", line {source.count(chr(10)) + 1}, in model',
        "    def model(): return nets.make()",
        '  File "nets.py", line 3, in make',
        "    return nn.Linear(6)",
    ]


def test_failing_sample_is_reported_and_only_its_round_fails(
    make_program: MakeProgram,
) -> None:
    source = (
        LINEAR
        + """
class Torn(list):
    def __getitem__(self, number):
        if number == 30:
            raise OSError("image 30 is cut short")
        return super().__getitem__(number)

plain = data
def data():
    return Torn(plain()[0]), Torn(plain()[0])
"""
    )
    rounds = Rounds(spec_of(make_program(source)))
    at = rounds.runner._orders.of(0).tolist().index(30) // 16
    for number in range(3):
        rounds.number = number
        total = rounds.sum()
        assert math.isnan(rounds.losses[-1]) == (number == at)
        assert total.any() != (number == at)
        message = "sample 30 of the training data failed: OSError: image 30 is cut short\n  File"
        fault = rounds.metric_sums.diagnosis.locate(rounds.metric_sums.fault)
        assert (message in fault) == (number == at)
    with pytest.raises(ProgramError, match="held-out samples 28, 29, 30, 31 cannot be scored"):
        rounds.replica.evaluate(28, 4)


def test_program_that_fails_in_three_consecutive_rounds_raises(
    make_program: MakeProgram,
) -> None:
    rounds = enable_late_behavior(
        Rounds(spec_of(make_program(net("if LATE: raise ValueError('too late')"))))
    )
    first = rounds.number
    for number in (first, first + 1, first + 1):  # a retried round counts once
        rounds.number = number
        rounds.sum()
    rounds.number = first + 2
    with pytest.raises(ProgramError, match=f"round {first + 3}: samples .*too late") as error:
        rounds.sum()
    assert error.value.cause.is_unsuitable  # so that the other machines need not be a quorum


def test_error_in_loss_names_the_sample_that_causes_it(make_program: MakeProgram) -> None:
    change = "if LATE and (rows == data()[0][30][0]).any(): raise ValueError('bad row')"
    rounds = Rounds(spec_of(make_program(net(change)), batch=34, micro_batch_size=34))
    enable_late_behavior(rounds).sum()
    assert rounds.metric_sums.diagnosis.location == "sample 30"


def test_late_error_in_loss_is_reported_with_its_samples(make_program: MakeProgram) -> None:
    rounds = enable_late_behavior(
        Rounds(spec_of(make_program(net("if LATE: raise ValueError('too late')"))))
    )
    rounds.sum()
    assert re.match(r"samples \d+, ", rounds.metric_sums.diagnosis.location)
    assert re.match(r"loss.*ValueError: too late\n.*in forward", rounds.metric_sums.fault)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("self.large += 1", "writes to large, although it did not"),
        ("self.large.data += 1", "writes to large"),
        ("self.still.data.mul_(2)", "writes to still"),
        ("self.weight.data.clamp_(-0.01, 0.01)", r"writes to weight.*weight\.data\.add_\(0\)"),
        ("self.bias.data = self.bias.data * 2", "writes to bias"),
        ("self.still.requires_grad_()", "unfreezes still"),
    ],
)
def test_late_write_that_cannot_be_replicated_ends_the_job_immediately(
    make_program: MakeProgram, change: str, message: str
) -> None:
    rounds = enable_late_behavior(Rounds(spec_of(make_program(net(f"if LATE: {change}")))))
    with pytest.raises(ProgramError, match=f"round 2: loss.. {message}"):
        rounds.sum()


def test_evaluation_does_not_change_the_state_even_if_it_fails(make_program: MakeProgram) -> None:
    change = "if not self.training: self.weight.data.mul_(2); self.late += 1; 1 / (not LATE)"
    rounds = Rounds(spec_of(make_program(net(change))))
    rounds.step()
    state, gradient = rounds.state, rounds.sum()
    assert rounds.evaluate() == rounds.evaluate()
    sys.modules["train_it"].LATE = True
    with pytest.raises(ProgramError, match="ZeroDivisionError"):
        rounds.evaluate()
    assert np.array_equal(rounds.state, state)
    assert np.array_equal(rounds.sum(), gradient)


@pytest.mark.parametrize("ending", ["", "; 1 / 0"])
@pytest.mark.parametrize("is_training", [True, False])
def test_state_is_not_saved_after_a_late_write_to_a_parameter(
    make_program: MakeProgram, is_training: bool, ending: str
) -> None:
    change = f"if LATE and self.training is {is_training}: self.weight.data.mul_(2){ending}"
    rounds = enable_late_behavior(Rounds(spec_of(make_program(net(change)))))
    with pytest.raises(ProgramError, match="writes to weight, although it did not"):
        rounds.sum() if is_training else rounds.evaluate()
    with pytest.raises(CheckpointError, match="failed while it was changing the state"):
        rounds.replica.snapshot()


def test_a_late_write_to_a_small_buffer_is_kept_if_batches_are_whole(
    make_program: MakeProgram,
) -> None:
    path = make_program(net("if LATE: self.late = self.late / 2"))
    rounds = enable_late_behavior(Rounds(spec_of(path, batch=8, micro_batch_size=8)))
    rounds.step()
    rounds.step()
    assert rounds.arrays()["late"] == 0.25


def test_micro_batch_that_exceeds_memory_is_rejected_before_the_first_round(
    make_program: MakeProgram,
) -> None:
    huge = loss("if len(batch[0]) == 4: torch.empty(2**50)", LAST)
    rounds = Rounds(spec_of(make_program(huge)))
    with pytest.raises(ProgramError, match=r"4 samples at a time do not fit .*allocate") as error:
        rounds.sum()
    assert "--micro-batch" in error.value.hint


def test_round_that_runs_out_of_memory_later_reports_the_fault(make_program: MakeProgram) -> None:
    rounds = enable_late_behavior(Rounds(spec_of(make_program(net("if LATE: np.empty(2**50)")))))
    rounds.sum()
    assert "Unable to allocate" in rounds.metric_sums.fault


def test_a_weight_for_some_batches_only_is_refused(make_program: MakeProgram) -> None:
    source = loss("if len(batch[0]) == 2: " + LAST, "return " + LAST[7:] + ", 4")
    with pytest.raises(ProgramError, match="a weight for some batches only") as error:
        Rounds(spec_of(make_program(source))).sum()
    assert "(sum, weight) for all of them" in f"{error.value} {error.value.hint}"


@pytest.mark.parametrize(
    "batch", [11, 16]
)  # 34 samples = 3 * 11 + 1, and a round of 16 = 3 * 5 + 1
def test_last_micro_batch_too_small_for_batch_norm_is_rejected(
    make_program: MakeProgram, batch: int
) -> None:
    source = HEAD + "def model():\n    return nn.Sequential(nn.Linear(6, 2), nn.BatchNorm1d(2))"
    spec = spec_of(make_program(source), batch=batch, micro_batch_size=5)
    with pytest.raises(
        ProgramError, match="a round ends with a micro-batch of size 1, which fails"
    ) as error:
        Rounds(spec)
    assert "--micro-batch" in error.value.hint


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"samples": 35}, "34 training and 8 held-out samples on this machine, but 35 and 8"),
        (0, "has different arrays on this machine"),
        (1, "has different samples, or a different order, on this machine"),
        (2, "the frozen parameters of train_it.py on this machine differ"),
    ],
)
def test_mismatch_with_the_node_that_started_the_job_is_rejected_by_name(
    make_program: MakeProgram, change: dict[str, object] | int, message: str
) -> None:
    source = LINEAR.replace("nn.Linear(6, 2)", "nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 2))")
    source = source.replace("return nn.Seq", "net = nn.Seq") + (
        "    net[0].requires_grad_(False)\n    return net\n"
    )
    spec = spec_of(make_program(source))
    if isinstance(change, int):
        digests = list(DIGEST_LAYOUT.unpack(spec.data_digest))
        digests[change] += 1
        change = {"data_digest": ContentDigest(DIGEST_LAYOUT.pack(*digests))}
    with pytest.raises(DataSetError, match=message) as error:
        open_replica(changed_spec(spec, **change))
    assert error.value.hint


def test_missing_device_is_rejected(make_program: MakeProgram) -> None:
    with pytest.raises(DataSetError, match="cannot compute on 'cuda:77'") as error:
        ProgramLoader(ProgramHost("cuda:77")).inspect(str(make_program(LINEAR)), None)
    assert "cpu" in error.value.hint


def test_program_named_like_a_loaded_module_is_rejected(make_program: MakeProgram) -> None:
    path = make_program(LINEAR)
    with pytest.raises(ProgramError, match="name of a module that is loaded already"):
        open_data(PROGRAM, str(path.rename(path.with_name("numpy.py"))))


def test_empty_share_has_zero_gradient(make_program: MakeProgram) -> None:
    rounds = Rounds(spec_of(make_program(LINEAR)))
    gradient = np.ones(rounds.replica.layout.gradient.elements, np.float32)
    ready_buckets: list[int] = []
    rounds.replica.begin_share(0, no_step, extends=False)
    partial = rounds.replica.compute(0, 0, 0, gradient=gradient, ready=ready_buckets.append)
    assert (partial.samples, partial.loss_sum, ready_buckets) == (0, 0.0, [0])
    assert not gradient.any()

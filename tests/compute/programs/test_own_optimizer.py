"""A program's ``optimizer()`` and ``metrics()``, compared with a plain PyTorch loop."""

import numpy as np
import pytest

from greedw_daemon.jobs.mode_choice import describe_choice
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.description.mode import OpenChoice
from greedw_p2p.description.progress import named_metrics
from greedw_p2p.errors import CheckpointError
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.registry import layout_of
from greedw_p2p.plan.mode_records import ModeName
from greedw_p2p.reduction.parts import HeldOutLoss
from tests.support.plan.mode_choice import choose
from tests.support.programs.takeovers import train_with_takeovers
from tests.support.specs import changed_spec

from .conftest import MakeProgram
from .optimizers import OPTIMIZERS, assert_same_bits, plain_loop, source_of
from .rounds import Rounds, examine_program, snapshot_of

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

WHOLE_BATCHES = {"batch": 24, "micro_batch": 24}
SGD = "return optim.SGD(parameters, 0.1)"


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("clip_norm", [0.0, 0.3])
def test_single_node_mode_has_the_plain_loops_bits_through_takeovers(
    make_program: MakeProgram, name: str, clip_norm: float
) -> None:
    path = make_program(source_of(OPTIMIZERS[name]))
    spec, _ = examine_program(path, clip_norm=clip_norm, **WHOLE_BATCHES)
    rounds = Rounds(spec)
    train_with_takeovers(rounds)
    expected, parts = plain_loop(path, spec)
    assert_same_bits(rounds.arrays(), expected)
    for found, part in zip(rounds.replica.trainer.optimizer._parts._parts, parts, strict=True):
        if isinstance(part, torch.optim.Optimizer):
            assert found.param_groups[0]["lr"] == part.param_groups[0]["lr"]
            torch.testing.assert_close(
                *(p.state_dict()["state"] for p in (found, part)), rtol=0, atol=0
            )
        elif not isinstance(part, torch.optim.lr_scheduler.LRScheduler):
            torch.testing.assert_close(found.state_dict(), part.state_dict(), rtol=0, atol=0)
    assert name != "plateau" or parts[0].param_groups[0]["lr"] < 0.01


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["adadelta", "one cycle", "plateau"])
@pytest.mark.parametrize("reduction", ["float32", "exact", "int8"])
def test_data_parallel_replicas_stay_identical_and_follow_the_plain_loop(
    make_program: MakeProgram, name: str, reduction: str
) -> None:
    path = make_program(source_of(OPTIMIZERS[name], has_batch_norm=False))
    spec, _ = examine_program(path, batch=24, reduction=reduction)
    rounds = Rounds(spec, 2)
    for number in range(1, spec.rounds + 1):
        rounds.step([(16, 8), (0, 16)])
        assert len({replica.digest() for replica in rounds.replicas}) == 1
        if spec.is_evaluated_after(number):
            for replica in rounds.replicas:
                replica.observe(HeldOutLoss(number, rounds.evaluate().mean_loss))
    tolerance = 3e-2 if reduction == "int8" else 2e-5
    for array_name, array in plain_loop(path, spec)[0].items():
        np.testing.assert_allclose(rounds.arrays()[array_name], array, tolerance, tolerance)


def test_exact_sums_give_the_same_digest_in_both_modes(make_program: MakeProgram) -> None:
    path = make_program(source_of(OPTIMIZERS["one cycle"]))
    spec, _ = examine_program(path, batch=40, reduction="exact", clip_norm=0.3)
    solo, shared = Rounds(spec), Rounds(spec, 2)
    for _ in range(spec.rounds):
        solo.train()
        shared.step([(2, 1), (0, 2)])
    assert solo.replica.digest() == shared.replica.digest()
    assert solo.losses == shared.losses


def test_local_sgd_on_one_machine_follows_the_plain_loop(make_program: MakeProgram) -> None:
    path = make_program(source_of(OPTIMIZERS["one cycle"], has_batch_norm=False))
    spec, _ = examine_program(path, batch=12, local_steps=5)
    rounds = Rounds(spec)
    for _ in range(spec.rounds):
        rounds.step()
    found = rounds.arrays()
    for name, array in plain_loop(path, examine_program(path, batch=12)[0])[0].items():
        np.testing.assert_allclose(found[name], array, 1e-4, 1e-5)


def test_local_sgd_schedulers_follow_the_job_on_unequal_and_joining_machines(
    make_program: MakeProgram,
) -> None:
    body = "sgd = optim.SGD(parameters, 0.1)\n    return sgd, schedules.ExponentialLR(sgd, 0.9)"
    spec, _ = examine_program(make_program(source_of(body)), batch=10, local_steps=3, members=2)
    rounds = Rounds(spec, 3)
    joiner = rounds.replicas.pop()
    for _ in range(2):
        rounds.step([(0, 4), (4, 2)])
    joiner.load(snapshot_of(rounds.replica), no_progress)
    rounds.replicas.append(joiner)
    result = rounds.mean([(0, 3), (3, 2), (5, 1)])
    groups = [one.trainer.optimizer._parts._parts[0].param_groups[0] for one in rounds.replicas]
    rates = [group["lr"] for group in groups]
    assert rates == pytest.approx([0.1 * 0.9**step for step in (12 + 4, 12 + 3, 12)])
    for replica in rounds.replicas:
        replica.apply(rounds.number, result)
    assert len({replica.digest() for replica in rounds.replicas}) == 1
    assert [group["lr"] for group in groups] == pytest.approx([0.1 * 0.9**18] * 3)


def test_repair_takes_the_parameters_and_keeps_the_optimizer_state(
    make_program: MakeProgram,
) -> None:
    spec, _ = examine_program(make_program(source_of(OPTIMIZERS["adadelta"])), batch=24)
    rounds = Rounds(spec, 2)
    rounds.step()
    reference, unlike = rounds.replicas
    assert reference.rounding_signature == unlike.rounding_signature != 0
    unlike.trainer.state.values(0).view(torch.int32)[0] += 1
    assert unlike.digest() != reference.digest()
    parameters = snapshot_of(reference, parameters_only=True)
    assert list(parameters.arrays) == ["parameters"]
    unlike.load(parameters, no_progress, parameters_only=True)
    rounds.step()
    assert unlike.digest() == reference.digest()
    with pytest.raises(CheckpointError, match="lacks the state of optimizer"):
        unlike.load(parameters, no_progress)


def test_steps_at_a_rate_of_zero_change_the_digest(make_program: MakeProgram) -> None:
    path = make_program(source_of("return optim.Adam(parameters, 0.0)", has_batch_norm=False))
    rounds = Rounds(examine_program(path)[0])
    before = rounds.replica.digest()
    rounds.train()
    assert rounds.replica.digest() != before


def test_planner_knows_the_size_of_the_optimizer_state(make_program: MakeProgram) -> None:
    spec, _ = examine_program(make_program(source_of(OPTIMIZERS["adadelta"])))
    rounds = Rounds(spec)
    rounds.train()
    assert layout_of(spec).state_bytes == rounds.replica.snapshot().nbytes


@pytest.mark.parametrize("dtype", ["bfloat16", "float64"])
def test_other_dtypes_continue_from_a_snapshot_with_the_same_bits(
    make_program: MakeProgram, dtype: str
) -> None:
    source = source_of("return optim.AdamW(parameters, 0.01)", has_batch_norm=False)
    source = source.replace("(*layers)", f"(*layers).to(torch.{dtype})")
    spec, _ = examine_program(
        make_program(source.replace("(batch[0])", f"(batch[0].to(torch.{dtype}))")), batch=24
    )
    interrupted, straight = Rounds(spec), Rounds(spec)
    train_with_takeovers(interrupted)
    for _ in range(spec.rounds):
        straight.train()
    assert interrupted.replica.digest() == straight.replica.digest()
    assert straight.losses[-1] < straight.losses[0] / 2


def test_sparse_adam_trains_in_both_modes(make_program: MakeProgram) -> None:
    source = source_of("return optim.SparseAdam(parameters, 0.1)") + (
        "def model(): return nn.Embedding(3, 3, sparse=True)\n"
        "def loss(model, batch): return nn.functional.cross_entropy(model(batch[1]), batch[1])\n"
    )
    path = make_program(source)
    spec, _ = examine_program(path, batch=24)
    for step in ("train", "step"):
        rounds = Rounds(spec)
        train_with_takeovers(rounds, step)
        np.testing.assert_allclose(
            rounds.arrays()["weight"], plain_loop(path, spec)[0]["weight"], 1e-4
        )


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("return None", "returned NoneType"),
        ("return []", "returned NoneType"),
        ("return 1 / 0", "ZeroDivisionError"),
        ("return schedules.StepLR(optim.SGD(parameters), 1)", "a scheduler without its optimizer"),
        (
            "return optim.SGD(nn.Linear(2, 2).parameters())",
            r"shape \(2, 2\) that is not in the model",
        ),
        ("return optim.LBFGS(parameters)", "closure"),
        (
            "sgd = optim.SGD(parameters)\n    return sgd, schedules.ReduceLROnPlateau(sgd, 'max')",
            "gets the held-out loss",
        ),
        (
            "average = Average(model)\n    average.shadow['file'] = object()\n    return average",
            r"optimizer\.0\.shadow\.file is a object",
        ),
        (
            (
                "average = Average(model)\n    average.shadow['1.weight'] = model[1].running_mean\n"
                "    return average"
            ),
            r"writes to 1\.running_mean",
        ),
    ],
)
def test_unusable_optimizer_is_refused_before_training(
    make_program: MakeProgram, body: str, message: str
) -> None:
    with pytest.raises(ProgramError, match=message):
        examine_program(make_program(source_of(body)))


def test_failed_step_leaves_no_snapshot_of_a_half_updated_state(make_program: MakeProgram) -> None:
    body = """
    sgd = optim.SGD(parameters, 0.1)
    return sgd, schedules.LambdaLR(sgd, lambda step: 1 / (2 - step))"""
    rounds = Rounds(examine_program(make_program(source_of(body)))[0])
    rounds.train()
    with pytest.raises(ProgramError, match=r"a step of optimizer\(\) .* ZeroDivisionError"):
        rounds.train()
    with pytest.raises(CheckpointError):
        rounds.replica.snapshot()


@pytest.mark.slow_variants
@pytest.mark.parametrize("action", ["train", "evaluate"])
def test_late_write_of_the_optimizer_to_a_frozen_tensor_is_found(make_program, action):
    body = """
    def rate(step):
        if step == 3:
            model[0].weight.data.mul_(2)
        return 1
    sgd = optim.SGD(parameters, 0.1)
    return sgd, schedules.LambdaLR(sgd, rate)"""
    source = source_of(body).replace("Linear(6, 32)", "Linear(6, 32).requires_grad_(False)")
    rounds = Rounds(examine_program(make_program(source), **WHOLE_BATCHES)[0])
    for _ in range(3):
        rounds.train()
    with pytest.raises(ProgramError, match=r"0\.weight, .* or optimizer\(\) has written"):
        getattr(rounds, action)()


def test_helpers_with_the_same_names_are_not_called(make_program: MakeProgram) -> None:
    source = source_of(SGD).replace("optimizer(model, steps)", "optimizer(model, rate)")
    spec, notes = examine_program(make_program(source + "def metrics(truth, guess): 1 / 0"))
    assert (spec.has_optimizer, spec.metric_names) == (False, ())
    assert "optimizer() is not called: greedw calls it only if it is defined as" in notes
    assert "metrics(model, batch)" in notes


METRICS = """
def metrics(model, batch):
    x, y = batch
    return {"size": x.abs().mean(), "first_class": ((x[:, 0] * (y == 0)).sum(), (y == 0).sum())}
"""


def test_metrics_are_means_over_all_held_out_samples(make_program: MakeProgram) -> None:
    spec, _ = examine_program(make_program(source_of(SGD) + METRICS), micro_batch=16)
    rounds = Rounds(spec)
    x, y = torch.utils.data.default_collate(rounds.replica.trainer.program.held_out)
    expected = {"size": float(x.abs().mean()), "first_class": float(x[y == 0, 0].mean())}
    assert named_metrics(spec, rounds.evaluate()) == pytest.approx(expected)
    exact = Rounds(changed_spec(spec, reduction=type(spec.mode.reduction).EXACT))
    parts = exact.replica.evaluate(16, 24).plus(exact.replica.evaluate(0, 16))
    assert parts.named == exact.evaluate().named


def test_metric_that_is_not_finite_on_one_batch_has_no_value(make_program: MakeProgram) -> None:
    source = "def metrics(model, batch): return {'odd': 1 / torch.tensor(len(batch[1]) - 8)}"
    spec, _ = examine_program(make_program(source_of(SGD) + source), micro_batch=16)
    assert named_metrics(spec, Rounds(spec).evaluate()) == {"odd": None}


@pytest.mark.parametrize(
    ("result", "message"),
    [
        ("1.0", "returned float"),
        ("{'Top 5': 1}", "the name 'Top 5'"),
        ("{'error': batch[0]}", r"metrics\(\) in train_it.py failed"),
        ("{f'm{n}': 1 for n in range(9)}", "the limit is 8"),
    ],
)
def test_invalid_metrics_are_refused_before_training(
    make_program: MakeProgram, result: str, message: str
) -> None:
    with pytest.raises(ProgramError, match=message):
        examine_program(
            make_program(source_of(SGD) + f"def metrics(model, batch): return {result}")
        )


CONVOLUTIONS = """
def model():
    layers = nn.Unflatten(1, (2, 3, 1)), nn.Conv2d(2, 4, 3, 1, 1), nn.Flatten(), nn.Linear(12, 3)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)
"""
BFLOAT16 = """
def model():
    return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 3)).bfloat16()
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0].bfloat16()).float(), batch[1])
class WithMasters(optim.Optimizer):
    def step(self):
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.detach().float())
            p.data.copy_(master.sub_(0.01 * p.grad))
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("body", "model"),
    [
        ("return optim.AdamW(parameters, 0.01, fused=True)", CONVOLUTIONS),
        ("return optim.NAdam(parameters, 0.01)", BFLOAT16),
        ("return WithMasters(parameters, {})", BFLOAT16),
    ],
    ids=["channels_last", "float32 scalars", "float32 masters"],
)
def test_snapshot_keeps_the_dtype_and_the_memory_format_of_the_state(
    make_program: MakeProgram, body: str, model: str
) -> None:
    spec, _ = examine_program(make_program(source_of(body) + model), **WHOLE_BATCHES)
    rounds, undisturbed = Rounds(spec), Rounds(spec)
    train_with_takeovers(rounds)
    for _ in range(spec.rounds):
        undisturbed.train()
    assert rounds.losses == undisturbed.losses
    assert rounds.replica.digest() == undisturbed.replica.digest()


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule",
    [
        "OneCycleLR(sgd, 0.1, total_steps=steps)",
        "CosineAnnealingLR(sgd, steps)",
        "LambdaLR(sgd, lambda step: 1 - step / steps)",
    ],
)
def test_job_that_is_resumed_with_more_steps_follows_the_longer_schedule(
    make_program: MakeProgram, schedule: str
) -> None:
    body = f"sgd = optim.SGD(parameters, 0.1, momentum=0.9)\n    return sgd, schedules.{schedule}"
    path = make_program(source_of(body))
    short, resumed, long = (Rounds(examine_program(path, steps=n, batch=24)[0]) for n in (6, 9, 9))
    for _ in range(6):
        short.train()
        long.train()
    resumed.replica.load(snapshot_of(short.replica), no_progress)
    resumed.number = 6
    for _ in range(3):
        found, expected = (r.replica.trainer.optimizer._parts._parts[0] for r in (resumed, long))
        assert found.state_dict()["param_groups"] == expected.state_dict()["param_groups"]
        assert len(found.state) == len(expected.state) > 0
        resumed.train()
        long.train()


def test_machine_without_local_steps_follows_the_plateau_scheduler(
    make_program: MakeProgram,
) -> None:
    path = make_program(source_of(OPTIMIZERS["plateau"], has_batch_norm=False))
    replica = Rounds(examine_program(path, batch=12, local_steps=5)[0]).replica
    for number in (1, 2, 2, 3):
        replica.observe(HeldOutLoss(number, 1.0))
    assert replica.trainer.optimizer._parts._parts[0].param_groups[0]["lr"] == pytest.approx(1e-4)


def test_half_precision_parameter_that_the_forward_pass_writes_keeps_its_master_copy(
    make_program: MakeProgram,
) -> None:
    model = """
def model():
    return nn.Embedding(3, 3, max_norm={}).bfloat16()
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[1]).float(), batch[1])
"""
    states = []
    for max_norm in (None, 50):
        source = source_of("pass").partition("def optimizer")[0] + model.format(max_norm)
        path = make_program(source)
        load.cache_clear()
        rounds = Rounds(examine_program(path, learning_rate=1e-3, **WHOLE_BATCHES)[0])
        for _ in range(rounds.spec.rounds):
            rounds.train()
        states.append(rounds.arrays())
    assert_same_bits(*states)


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("o = optim.AdamW(parameters); return o, optim.lr_scheduler.StepLR(o, 2)", ""),
        ("o = optim.AdamW(parameters); return o, optim.lr_scheduler.ReduceLROnPlateau(o)", ""),
        ("return type('Lookahead', (optim.SGD,), {})(parameters, 0.1)", "Lookahead"),
        (
            f"{SGD}, optim.swa_utils.AveragedModel(model)",
            "AveragedModel",
        ),
    ],
)
def test_local_sgd_is_not_chosen_for_parts_that_may_keep_their_own_weights(
    make_program: MakeProgram, body: str, name: str
) -> None:
    spec, _ = examine_program(make_program(source_of(body, has_batch_norm=False)), batch=12)
    spec = spec.with_mode(choice=OpenChoice(rounds_min=1))  # as with --local-steps auto
    choice = describe_choice(choose(spec, 100, (100, 100)), spec, {})
    assert (ModeName.LOCAL_SGD in choice.takes_ms) == (not name)
    assert name in choice.obstacle


def test_local_sgd_is_not_chosen_for_a_model_with_batch_normalization(
    make_program: MakeProgram,
) -> None:
    source = source_of(SGD).replace("32", "128")  # wide enough for low-rank compression
    spec, _ = examine_program(make_program(source), batch=16, micro_batch=8)
    spec = spec.with_mode(choice=OpenChoice(rounds_min=1))  # as with --local-steps auto
    choice = describe_choice(choose(spec, 100, (100, 100)), spec, {})
    assert ModeName.LOCAL_SGD not in choice.takes_ms
    assert choice.obstacle == "the model has batch normalization"
    assert spec.compressed_bytes

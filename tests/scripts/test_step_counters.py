"""A step reads the counters that it reads under python. A fork of the script computes each job."""
# ruff: noqa: F811

from textwrap import dedent

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.step_contexts import compare, run_forked  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

OWN_STEPS = [0, 2]


def reading(counter):
    return f"factor = lambda _: 1 + {counter} / 2\n"


COUNTERS = [
    ("trainer", "trainer.state.epoch"),
    ("trainer", "trainer.state.global_step / trainer.state.max_steps"),
    ("trainer", "trainer.current_gradient_accumulation_steps"),
    ("trainer", "trainer.accelerator.sync_gradients"),
    ("trainer", "trainer.accelerator.gradient_state.end_of_dataloader"),
    ("trainer", "trainer.lr_scheduler.last_epoch / 4"),
    ("lightning", "trainer.current_epoch"),
    ("lightning", "trainer.global_step / trainer.estimated_stepping_batches"),
    ("lightning", "trainer.is_last_batch"),
    ("lightning", "trainer.lightning_module.lr_schedulers().get_last_lr()[0] * 40"),
    ("loop", "scheduler.last_epoch / 4"),
    ("loop", "scheduler.get_last_lr()[0] * 40"),
]


@pytest.mark.parametrize("own_steps", OWN_STEPS)
@pytest.mark.parametrize(("framework", "counter"), COUNTERS)
def test_job_computes_a_loss_that_reads_a_counter(compare, framework, counter, own_steps):
    warnings, followed = compare(framework, f"{reading(counter)}train({framework!r})", own_steps)

    assert (warnings, followed >= set(range(5, 12))) == ("", True)


@pytest.mark.parametrize(("framework", "counter"), COUNTERS)
def test_steps_that_are_computed_again_read_their_own_counters(compare, framework, counter):
    source = f"""
        def after_step(number):
            if number == 11:
                network[0].weight.sum().item()
        train({framework!r}, 14)
    """

    warnings, followed = compare(framework, reading(counter) + dedent(source))

    assert followed >= set(range(1, 12))
    assert "are computed again" in warnings


@pytest.mark.parametrize(
    ("framework", "counter"),
    [("trainer", "trainer.state.epoch"), ("lightning", "trainer.current_epoch")],
)
@pytest.mark.parametrize("batch", [4, 2])
def test_resumed_training_reads_the_frameworks_epoch(compare, framework, counter, batch):
    source = f"{reading(counter)}train({framework!r}, resume=True, batch={batch})"

    warnings, followed = compare(framework, source, before=f"train({framework!r}, 4)")

    # Lightning counts the epoch in which the first training has ended as complete.
    is_regular = (framework, batch) == ("trainer", 4)
    assert (not warnings, 11 in followed) == (is_regular, is_regular)


def test_last_batch_is_lightnings_with_a_limit(compare):
    source = f"{reading('trainer.is_last_batch')}train('lightning', limit_train_batches=7)"

    warnings, followed = compare("lightning", source)

    assert (warnings, len(followed)) == ("", 11)


@pytest.mark.parametrize("own_steps", OWN_STEPS)
@pytest.mark.parametrize(
    ("framework", "counter"),
    [
        ("trainer", "trainer.state.num_input_tokens_seen + len(trainer.state.log_history)"),
        ("lightning", "trainer.fit_loop.epoch_loop.total_batch_idx / 20"),
        ("lightning", "trainer.fit_loop._should_accumulate()"),
    ],
)
def test_counter_that_members_lack_gives_pythons_result(compare, framework, counter, own_steps):
    options = ", logging_steps=2" if framework == "trainer" else ""

    compare(framework, f"{reading(counter)}train({framework!r}{options})", own_steps)


OUTSIDE_THE_LOSS = {
    "collate_fn": "collate = lambda rows: {'rows': torch.stack(rows) * (1 + (COUNTER >= 2))}",
    "backward": """
        def factor(output):
            if output.requires_grad:
                output.register_hook(lambda gradient: gradient * (1 + (COUNTER >= 2)))
            return 1
    """,
}


@pytest.mark.parametrize("own_steps", OWN_STEPS)
@pytest.mark.parametrize("place", OUTSIDE_THE_LOSS)
@pytest.mark.parametrize(
    ("framework", "counter"),
    [("trainer", "trainer.state.epoch"), ("lightning", "trainer.current_epoch")],
)
def test_counter_outside_the_loss_keeps_the_script_alone(
    compare, framework, counter, place, own_steps
):
    source = dedent(OUTSIDE_THE_LOSS[place]).replace("COUNTER", counter)

    warnings, followed = compare(framework, f"{source}\ntrain({framework!r})", own_steps)

    assert f"{counter.rpartition('.')[2]} outside the loss" in warnings
    assert not followed

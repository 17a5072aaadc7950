"""A sampler whose batches vary in size is refused with a hint that works for it."""

import pytest

from greedw_p2p.compute.program_errors import ProgramError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders  # noqa: E402

LENGTHS = [1 + number**2 % 50 for number in range(64)]


class TokenBudget(torch.utils.data.BatchSampler):
    def __iter__(self):
        return iter([[0, 1], [2], [3, 4, 5]])

    def __len__(self):
        return 3


def hint_for(sampler):
    """Return the hint of the refusal; None for a supported sampler."""
    loader = torch.utils.data.DataLoader(LENGTHS, batch_sampler=sampler)
    try:
        SamplerOrders(loader, len(loader)).check_sizes(last_epoch=1)
    except ProgramError as error:
        return error.hint
    return None


@pytest.mark.parametrize("sampler", [[[0], [1, 2], [3]], TokenBudget(range(6), 2, drop_last=False)])
def test_own_sampler_gets_no_option_of_trainer(sampler):
    assert hint_for(sampler) == "use batches of one size; only the last of an epoch may be smaller"


@pytest.mark.slow
@pytest.mark.parametrize("drop_last", [False, True])
def test_batch_rebalance_is_to_be_removed_unless_a_step_has_one_batch(drop_last):
    samplers = pytest.importorskip("transformers.trainer_pt_utils", reason="needs transformers")
    if not hasattr(samplers, "BatchRebalanceSampler"):
        pytest.skip("this release of transformers has no batch_rebalance")

    def hint(batches):
        return hint_for(
            samplers.BatchRebalanceSampler(LENGTHS, 16, 1, batches, drop_last=drop_last)
        )

    assert hint(4).startswith('remove train_sampling_strategy="batch_rebalance"')
    assert hint(1) is None


@pytest.mark.slow
def test_sentence_transformers_are_told_to_drop_short_batches_which_helps():
    samplers = pytest.importorskip(
        "sentence_transformers.base.sampler", reason="pip install -r tests/frameworks.txt"
    )

    def hint(*, drop_last):
        parts = range(30), range(34)
        children = [samplers.DefaultBatchSampler(part, 4, drop_last) for part in parts]
        both = torch.utils.data.ConcatDataset(parts)
        return hint_for(samplers.ProportionalBatchSampler(both, children, torch.Generator()))

    assert hint(drop_last=False).endswith("try dataloader_drop_last=True")
    assert hint(drop_last=True) is None

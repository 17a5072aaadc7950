"""The one search of a process follows the changes of the script's objects."""

import random
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs.first_call import FirstCall, FirstCallSetting  # noqa: E402
from greedw_p2p.scripts.inputs.input_records import MODEL_ROOT, resolve  # noqa: E402
from greedw_p2p.scripts.inputs.input_search import InputSearch  # noqa: E402
from greedw_p2p.scripts.objects.contents import owner_of  # noqa: E402

NAMES = "alpha", "beta", "gamma"


class Part:
    """A class of the script, whose own attributes are inputs too."""


def identity(value):
    """Each search has its own object for a tensor's attributes."""
    return type(value), id(owner_of(value))


def change(rng, owners, search):
    owner, name = rng.choice(owners), rng.choice(NAMES)
    match rng.randrange(6):
        case 0:
            vars(owner).pop(name, None)
        case 1:
            search.names.attributes.add(name)
        case 2:
            setattr(owner, name, rng.choice([torch.zeros(1), [1.0], rng.choice(owners)]))
        case 3 if isinstance(items := getattr(owner, name, None), list):
            items[:] = [0.0] * rng.choice([1, 300])
        case _:
            owners.append(rng.choice([Part, SimpleNamespace])())
            setattr(owner, name, owners[-1])


@pytest.mark.parametrize("seed", range(20))
def test_search_keeps_every_direct_input_of_a_new_search_and_no_outdated_path(seed):
    rng, owners = random.Random(seed), [SimpleNamespace()]  # noqa: S311
    roots = {MODEL_ROOT: owners[0]}
    search = InputSearch(roots.copy)
    for _ in range(40):
        change(rng, owners, search)
        kept = {identity(one.value): one for one in search.inputs()}
        for new in InputSearch(roots.copy, search.names).inputs():
            if new.is_direct:
                assert kept[identity(new.value)].is_direct
                assert (kept[identity(new.value)].parts is None) == (new.parts is None)
        assert all(identity(resolve(roots, one.path)) == key for key, one in kept.items())


@pytest.mark.parametrize(
    ("convert", "has_statistics"), [(torch.Tensor.bfloat16, False), (torch.Tensor.exp, True)]
)
def test_first_call_that_only_casts_a_bias_takes_no_statistics(convert, has_statistics):
    layer, calls = torch.nn.Linear(2, 2).requires_grad_(requires_grad=False), []

    def loss():
        if not calls:
            layer.bias.data = convert(layer.bias.data)
        calls.append(None)
        return 1.0

    search, first = InputSearch(lambda: {MODEL_ROOT: layer}), FirstCall()
    first.run(FirstCallSetting(search, [], torch.device("cpu"), loss, loss, nullcontext))

    assert first.has_written_statistics == has_statistics

"""The record of a step's data finds changes at any size and nesting, within its budgets."""

import gc
import os
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.guards.outdated_state import with_aliases  # noqa: E402
from greedw_p2p.scripts.inputs import data_parts, data_records  # noqa: E402
from greedw_p2p.scripts.inputs.input_records import DATA_ROOT, undone  # noqa: E402
from greedw_p2p.scripts.inputs.input_search import InputSearch  # noqa: E402
from greedw_p2p.scripts.inputs.step_inputs import StepInputs  # noqa: E402
from greedw_p2p.scripts.script_process.kept_states import KeptState  # noqa: E402


class Sample:
    def __init__(self):
        self.label = 0


def search_of(data):
    root = SimpleNamespace(data=data)
    search = InputSearch(lambda: {DATA_ROOT: root})
    search.names.attributes.add("data")
    return search


@pytest.fixture
def _large(monkeypatch):
    """Treat all data as large, and divide it into small parts."""
    monkeypatch.setattr(data_parts, "_PART_WORK", 2**16)
    monkeypatch.setattr(data_records, "_RECORDING_S", 0)
    monkeypatch.setattr(data_records, "SMALL_WORK_MAX", 0)


def rows(make):
    return lambda: [make() for _ in range(300)]


DATA = {
    "array": (lambda: np.zeros((500, 400)), lambda one: one[317].put(5, 1)),
    "strided array": (lambda: np.zeros((2, 200_000))[:, ::2], lambda one: one[1, -1:].fill(1)),
    "tensor": (lambda: torch.zeros(300_000), lambda one: one.data[77].fill_(1)),
    "dict": (lambda: {n: [0] for n in range(300)}, lambda one: one[299].append(1)),
    "dicts": (rows(lambda: {"label": 0}), lambda one: one[123].update(label=1)),
    "tensors": (rows(lambda: {"x": torch.zeros(2)}), lambda one: one[123]["x"].data.add_(1)),
    "scalars": (rows(lambda: torch.tensor(0)), lambda one: one[123].numpy().fill(1)),
    "nested": (rows(lambda: [0, [torch.zeros(2, 2)]]), lambda one: one[9][1][0].data.add_(1)),
    "shapes": (rows(lambda: (torch.zeros(2), 0)), lambda one: one[123][0].unsqueeze_(0)),
    "windows": (
        lambda: torch.zeros(400_000).unfold(0, 200_000, 1),
        lambda one: one.data[-1, -1].fill_(1),
    ),
    "shared": (lambda: torch.zeros(99_000).share_memory_().numpy(), lambda one: one.put(7, 1)),
    "encodings": (rows(lambda: UserDict(ids=[0])), lambda one: one[123]["ids"].append(1)),
    "objects": (rows(Sample), lambda one: setattr(one[123], "label", 1)),
}


@pytest.mark.usefixtures("_large")
@pytest.mark.parametrize("name", DATA)
def test_comparison_finds_one_changed_value_and_the_quick_test_then_repeats_it(name):
    make, change = DATA[name]
    inputs = StepInputs(search_of(data := make()))
    assert inputs.data()[0].data.part_count > 1
    assert not inputs.changes()

    change(data)

    assert inputs.changes()
    assert inputs.changes(is_thorough=False)


def recorded_at_training_call(data):
    inputs = StepInputs(search_of(data), with_data=False)
    inputs.record_data({}, may_fork=True)
    return inputs, inputs.data()[0].data


@pytest.mark.slow_variants
@pytest.mark.usefixtures("_large")
@pytest.mark.parametrize("name", DATA)
def test_change_right_after_the_training_call_is_found(name):
    make, change = DATA[name]
    unchanged, _ = recorded_at_training_call(data := make())
    assert not unchanged.changes()
    inputs, record = recorded_at_training_call(data)

    change(data)

    assert bool(record.digests) == (name == "shared")
    assert inputs.changes()
    assert record.is_exact


@pytest.mark.usefixtures("_large")
def test_process_that_cannot_fork_hashes_its_data_itself(monkeypatch):
    def refuse():
        raise BlockingIOError

    monkeypatch.setattr(os, "fork", refuse)
    _, record = recorded_at_training_call(np.zeros(200_000))

    assert (record.is_complete, record.is_exact) == (True, True)


@pytest.mark.usefixtures("_large")
def test_record_of_a_failed_fork_is_inexact_and_shows_later_changes(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(data_records.DataRecord, "digest", lambda *_: 1 // 0)
        inputs, record = recorded_at_training_call(data := np.zeros(200_000))
    assert not inputs.changes()

    data[-1] = 1

    assert inputs.changes()
    assert not record.is_exact


@pytest.mark.parametrize("odd", [torch.Tensor.half, torch.Tensor.to_sparse, torch.Tensor.t])
def test_digests_of_tensors_do_not_depend_on_the_scripts_context(odd):
    data = [(torch.ones(2, requires_grad=True), odd(torch.eye(2))) for _ in range(300)]
    inputs = StepInputs(search_of(data))
    for context in torch.autocast("cpu"), torch.inference_mode():
        with context:
            assert not inputs.changes()


@pytest.mark.parametrize("make", [str, lambda n: {"x": torch.full((2,), n)}])
def test_replaced_item_is_found_before_the_next_step_unless_it_is_equal(make):
    inputs = StepInputs(search_of(data := list(map(make, range(300)))))
    data[77] = make(77)
    assert not inputs.changes(is_thorough=False)
    data[77] = make(78)
    assert inputs.changes(is_thorough=False)


def test_search_for_views_of_the_weights_adds_no_object_per_sample():
    weight = torch.nn.Parameter(torch.zeros(4))
    views = [weight.detach()[2:], weight.detach().view(torch.uint8)[3:]]
    samples = [torch.eye(2).to_sparse(), *(torch.zeros(2) for _ in range(5000))]
    objects = len(gc.get_objects())

    found = with_aliases([("weight", weight)])

    assert len(gc.get_objects()) - objects < len(samples) / 2
    assert {id(one) for _, one in found} & set(map(id, views + samples)) == set(map(id, views))


def test_kept_steps_search_all_objects_again_only_if_a_foreign_buffer_changes(monkeypatch):
    buffer = torch.tensor([3.25, -17.5])
    searches = []
    monkeypatch.setattr(gc, "get_objects", lambda: searches.append(None) or [buffer])

    def lost_after(change):
        state = SimpleNamespace(
            _stored=[SimpleNamespace(name="teacher.mean")],
            _tensors={},
            _values_of=lambda _: buffer + change,
            _is_outside_step=lambda _: False,
        )
        return KeptState.lost_tensor(state), len(searches)

    assert list(map(lost_after, (0, 0, 1))) == [("", 1), ("", 1), ("teacher.mean", 2)]


def test_guards_share_their_records_and_one_budget_for_copies():
    search = search_of([np.zeros(2**17) for _ in range(40)])

    first, second = (StepInputs(search).data() for _ in range(2))

    assert [one.data for one in first] == [one.data for one in second]
    assert 0 < sum(one.content is not None for one in first) <= 16
    assert 0 < sum(one.is_frequent for one in first) <= 6


def test_later_record_leaves_the_earlier_one_as_it_is():
    search = search_of(data := np.zeros(4))
    first = StepInputs(search)
    data += 1

    assert not StepInputs(search).changes()
    assert first.changes()


def nested(width, depth):
    return [nested(width, depth - 1) for _ in range(width)] if depth else [0]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("width", "depth", "limit"), [(150, 2, 2000), (4, 8, 10_000)])
def test_search_of_nested_short_lists_is_bounded(width, depth, limit):
    inputs = StepInputs(search_of(last := nested(width, depth)))
    assert len(inputs.inputs) < limit
    for _ in range(depth):
        last = last[-1]

    last[0] = 1

    assert len(inputs.changes()) == 1


def test_hook_in_an_empty_table_is_a_change_until_it_is_accepted():
    inputs = StepInputs(search_of(layer := torch.nn.Tanh()))
    assert not inputs.changes()
    with layer.register_forward_hook(print):
        (change,) = inputs.changes()
        inputs.accept(change)
        assert not inputs.changes()
    assert inputs.changes()


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, 30_000])
@pytest.mark.parametrize("column", ["number", "text", "category", "time", "optional", "tokens"])
def test_data_frame_is_compared_by_its_values(count, column):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"number": range(count)})
    frame["text"] = frame.number.astype(str)
    frame["category"] = (frame.number % 3).astype("category")
    frame["time"] = pandas.to_datetime(frame.number, utc=True)
    frame["optional"] = frame.number.astype("Int64")
    frame["tokens"] = [[n] for n in range(count)]
    inputs = StepInputs(search_of(frame))
    frame.describe()
    assert not inputs.changes()

    frame.at[7, column] = frame.at[8, column]

    changes = inputs.changes()
    assert changes
    with undone(changes):
        assert bool(inputs.changes()) == (count > 10)
    assert inputs.changes()


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("convert", ["detach", "numpy"])
def test_forks_record_is_inexact_if_a_later_item_is_shared(monkeypatch, convert, is_shared):
    monkeypatch.setattr(data_records, "SMALL_WORK_MAX", 0)
    monkeypatch.setattr(data_records, "_RECORDING_S", 0)
    tensors = [torch.zeros(2) for _ in range(100)]
    if is_shared:
        tensors[50].share_memory_()
    rows = [{"x": getattr(one, convert)()} for one in tensors]

    (record,) = data_records.DataStore().records_of([rows], may_fork=True)

    assert not record.has_changed()
    assert record.is_exact != is_shared

"""A restart checkpoint is as small as the variables that it restores."""

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.support.scripts.saved_states import restored  # noqa: E402


@pytest.mark.parametrize(
    "select",
    [
        lambda data: data[500:504],
        lambda data: data[-1, -1],
        lambda data: data[8:12, ::3].T,
        lambda data: data[3].expand(50, -1),
        lambda data: {"batches": list(zip(data[:4].split(2), data[4:8].split(2), strict=True))},
    ],
    ids=["rows", "scalar", "strided", "expanded", "nested"],
)
def test_slice_of_a_data_set_is_stored_without_the_data_set(select, tmp_path):
    value = select(torch.randn(4_000, 64))
    found, nbytes = restored(value, tmp_path)
    torch.testing.assert_close(found, value, rtol=0, atol=0, check_stride=True)
    assert nbytes < 10_000


@pytest.mark.parametrize("index", [(..., slice(10, 14)), slice(64, None)], ids=["columns", "empty"])
def test_slice_without_a_short_range_is_stored_without_the_data_set(index, tmp_path):
    value = torch.randn(64, 4_000)[index]
    found, nbytes = restored(value, tmp_path)
    assert torch.equal(found, value)
    assert nbytes < 10_000


def test_deeply_nested_view_shares_its_memory_after_a_restart(tmp_path):
    data = torch.zeros(1_000)
    nested = data[12:16]
    for _ in range(10):
        nested = [nested]
    (first, nested), _ = restored([data[10:14], nested], tmp_path)
    for _ in range(10):
        (nested,) = nested
    first += 1
    assert nested.tolist() == [1, 1, 0, 0]


def test_overlapping_views_share_their_memory_after_a_restart(tmp_path):
    data = torch.zeros(1_000)
    (first, second, same), _ = restored([window := data[10:14], data[12:16], window], tmp_path)
    first += 1
    assert second.tolist() == [1, 1, 0, 0]
    assert same is first


def test_view_keeps_its_flags(tmp_path):
    data = torch.randn(100, dtype=torch.complex64)
    value = [data[:2].conj(), data[:2], torch.zeros(100)[:2].requires_grad_()]
    found, _ = restored(value, tmp_path)
    torch.testing.assert_close(found, value, rtol=0, atol=0)
    assert found[2].requires_grad


def test_copy_of_the_best_weights_is_not_converted_to_text(tmp_path):
    best = {"weight": torch.randn(250_000)}
    found, nbytes = restored(best, tmp_path)
    torch.testing.assert_close(found, best, rtol=0, atol=0)
    assert nbytes < 1_010_000

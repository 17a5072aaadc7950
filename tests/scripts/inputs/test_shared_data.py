"""A write to shared memory is found, also while a fork hashes the data."""

import mmap

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs import data_records  # noqa: E402
from greedw_p2p.scripts.inputs.forked_results import ForkedResults  # noqa: E402

pytestmark = pytest.mark.slow


def cells(values):
    objects = np.empty(2, object)
    objects.fill(values)
    return objects


def frame_of(pandas, column):
    others = {number: np.zeros(len(column)) for number in range(12)}
    return pandas.DataFrame(others | {"label": column}, copy=False)


def arrow_column(pandas, values):
    return pandas.arrays.ArrowExtensionArray(pytest.importorskip("pyarrow").array(values))


FORMS = {
    "frame": lambda pd, one: pd.DataFrame(one.reshape(-1, 4), copy=False),
    "series": lambda pd, one: pd.Series(one, copy=False),
    "last column": frame_of,
    "optional": lambda pd, one: frame_of(pd, pd.arrays.IntegerArray(one, one < 0)),
    "times": lambda pd, one: frame_of(pd, one.view("M8[ns]")),
    "Arrow": lambda pd, one: frame_of(pd, arrow_column(pd, one)),
    "index": lambda pd, one: pd.Series(0, pd.Index(one, copy=False)),
    "cells": lambda pd, one: frame_of(pd, cells(one)),
    "objects": lambda _, one: cells(one),
    "tensor": lambda _, one: torch.from_numpy(one),
    "windows": lambda _, one: np.lib.stride_tricks.sliding_window_view(one, 2),
}


@pytest.fixture(autouse=True)
def _large(monkeypatch):
    monkeypatch.setattr(data_records, "SMALL_WORK_MAX", 0)
    monkeypatch.setattr(data_records, "_RECORDING_S", 0)


@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
@pytest.mark.parametrize("is_late_item", [False, True], ids=["whole", "late item"])
@pytest.mark.parametrize("form", FORMS)
def test_write_before_the_fork_reads_is_found_or_gets_a_warning(
    monkeypatch, form, is_late_item, is_shared
):
    values = np.frombuffer(mmap.mmap(-1, 4096) if is_shared else bytearray(4096), np.int64)
    data = FORMS[form](pytest.importorskip("pandas"), values)
    is_written = mmap.mmap(-1, 1)

    def fork_that_reads_late(compute, *limits):
        def compute_after_the_write(index):
            while not is_written[0]:
                pass
            return compute(index)

        return ForkedResults(compute_after_the_write, *limits)

    monkeypatch.setattr(data_records, "ForkedResults", fork_that_reads_late)
    recorded = [*range(20), data] if is_late_item else data
    (record,) = data_records.DataStore().records_of([recorded], may_fork=True)

    values[7] = 1
    is_written[0] = 1

    assert (record.snapshot is None) == (is_shared and not is_late_item)
    assert record.has_changed() == record.is_exact == (not (is_shared and is_late_item))

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from greedw_p2p.description.kinds import (
    ALLREDUCE,
    DEFAULTS,
    MNIST_2NN,
    MNIST_CNN,
    PAGERANK,
    TEXT_CNN,
    WEIGHTED_PAGERANK,
    job_kinds,
    training_kinds,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError, JobError
from greedw_p2p.ids import ContentDigest, short
from greedw_p2p.loading.registry import layout_of, open_data, open_job, state_arrays
from tests.support.specs import changed_spec

from .conftest import MnistDirectory

MakeSpec = Callable[..., JobSpec]


def test_every_training_kind_has_defaults() -> None:
    assert training_kinds() == (MNIST_2NN, MNIST_CNN, TEXT_CNN) == tuple(DEFAULTS)
    assert job_kinds() == (
        ALLREDUCE,
        MNIST_2NN,
        MNIST_CNN,
        PAGERANK,
        TEXT_CNN,
        WEIGHTED_PAGERANK,
    )


def test_unknown_kind_is_rejected_with_list_of_known_kinds(make_spec: MakeSpec) -> None:
    spec = changed_spec(make_spec(), kind="mnist-3nn")
    calls: list[Callable[[], Any]] = [
        lambda: layout_of(spec),
        lambda: open_job(spec),
        lambda: open_data("mnist-3nn", ""),
        lambda: state_arrays(spec),
    ]
    for call in calls:
        with pytest.raises(JobError, match=r"'mnist-3nn'.*mnist-2nn"):
            call()


@pytest.mark.parametrize(("kind", "parameters"), [(MNIST_2NN, 199_210), (MNIST_CNN, 1_663_370)])
def test_layout_of_spec_matches_opened_job(make_spec: MakeSpec, kind: str, parameters: int) -> None:
    spec = changed_spec(make_spec(), kind=kind)
    layout = layout_of(spec)
    assert layout == open_job(spec).layout
    assert layout.state_bytes == 2 * layout.gradient.nbytes
    assert sum(array.nbytes for array in state_arrays(spec)) == 2 * 4 * parameters


def test_the_layout_needs_no_data(make_spec: MakeSpec) -> None:
    spec = msgspec.structs.replace(make_spec(), data_dir="/nowhere")
    assert layout_of(spec) == layout_of(make_spec())


def test_facts_of_data_directory_suffice_to_open_job(
    make_directory: Callable[..., MnistDirectory], make_spec: MakeSpec
) -> None:
    directory = str(make_directory().path)
    facts = open_data(MNIST_2NN, directory)
    assert (facts.samples, facts.held_out) == (7, 3)
    job = open_job(make_spec(data_dir=directory))
    assert job.layout == layout_of(make_spec())


@pytest.mark.parametrize(
    "change", [{"data_digest": ContentDigest(b"x" * 16)}, {"samples": 7999}, {"held_out": 1}]
)
def test_mismatched_data_is_rejected_with_both_digests(
    make_spec: MakeSpec, change: dict[str, Any]
) -> None:
    spec = changed_spec(make_spec(), **change)
    with pytest.raises(DataSetError) as error:
        open_job(spec)
    assert short(make_spec().data_digest) in str(error.value)
    assert short(spec.data_digest) in str(error.value)
    assert "embedded" in str(error.value)
    assert error.value.hint


def test_mismatched_data_is_rejected_with_directory_name(
    make_directory: Callable[..., MnistDirectory], make_spec: MakeSpec
) -> None:
    directory = make_directory()
    spec = make_spec(data_dir=str(directory.path))
    directory.arrays[0][0, 0, 0] ^= 1
    directory.write()
    with pytest.raises(DataSetError, match=str(directory.path)):
        open_job(spec)


def test_importing_the_registry_imports_no_compiler() -> None:
    code = "import sys, greedw_p2p.loading.registry; print('numba' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"

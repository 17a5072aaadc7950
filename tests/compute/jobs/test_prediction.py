"""Predictions of a digit model match the evaluation of its job."""

from collections.abc import Callable
from importlib import resources
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.inference.prediction import predict
from greedw_p2p.loading.registry import open_job


def test_digits_are_classified_as_the_job_scores_them(make_spec: Callable[..., JobSpec]) -> None:
    spec = make_spec()
    job = open_job(spec)
    state = aligned_floats(job.layout.state_bytes // 4).view(np.uint8)
    job.initial_state(state)
    directory = Path(str(resources.files("greedw_p2p.data") / "mnist10k"))
    images, labels = (
        str(directory / f"t2k-{what}-ubyte.gz") for what in ("images-idx3", "labels-idx1")
    )
    answers = list(predict(spec, bytearray(state.data), images, labels))
    right = sum(answer.label == answer.true_label for answer in answers)
    assert (len(answers), right) == (2000, job.evaluate(state, 0, 2000).correct)
    assert next(predict(spec, bytearray(state.data), images, "")).true_label is None
    with pytest.raises(DataSetError, match=r"2000 images of 28 x 28, .* 8000 labels"):
        list(predict(spec, bytearray(state.data), images, labels.replace("t2k", "train")))

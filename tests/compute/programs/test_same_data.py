"""All machines train on the same samples, and each sample has its own random numbers."""

import math
import subprocess
import sys

import numpy as np
import pytest

from greedw_p2p.compute.analysis import fingerprint
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.reading import MicroBatch
from greedw_p2p.data.permutation import epoch_permutation
from greedw_p2p.errors import DataSetError
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.registry import open_replica
from tests.support.specs import changed_spec

from .conftest import MakeProgram, unload_program
from .rounds import Rounds, notes_of, spec_of
from .tiny import TINY

DRAWS = np.random.default_rng(0)
IMAGES = DRAWS.integers(0, 256, (300, 8, 8, 3)).astype(np.uint8)
LABELS = DRAWS.integers(0, 2, 300).astype(np.float32)
TABLE = DRAWS.normal([50_000, 40, 0.04], [20_000, 12, 0.01], (300, 3))
DECODED = (IMAGES + DRAWS.integers(-1, 2, IMAGES.shape)).clip(0, 255).astype(np.uint8)


def difference(one, other):
    def reader(samples):
        return lambda numbers: [samples[number] for number in numbers]

    expected = fingerprint.fingerprint_of(reader(one), len(one))
    return fingerprint.difference(expected, reader(other), len(other))


def labelled(images, labels):
    return list(zip(images, labels, strict=True))


def with_row(table, number, row):
    changed = table.copy()
    changed[number] = row
    return changed


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (labelled(IMAGES / 255, LABELS), labelled(IMAGES / 255, 1 - LABELS)),
        (labelled(IMAGES, LABELS), labelled(IMAGES[::-1], LABELS)),
        (IMAGES / 255, IMAGES / 128),
        (IMAGES, IMAGES[..., ::-1]),
        (TABLE, TABLE * [1, 1, 100]),
        (1013 + TABLE[:, 1:2] / 2, 1013 + TABLE[::-1, 1:2] / 2),
        (TABLE, with_row(TABLE, slice(-20, None), 0)),
        (TABLE, with_row(TABLE, 123, math.nan)),
        ([f"text {n}" for n in range(300)], [f"text {n + (n == 211)}" for n in range(300)]),
        ([list(range(n, n + 50)) for n in range(99)], [list(range(50))] * 99),
    ],
    ids=["labels", "order", "scale", "channels", "unit", "offset", "tail", "nan", "text", "tokens"],
)
def test_different_samples_exceed_the_tolerance(one, other) -> None:
    assert difference(one, other) > fingerprint.ROUNDING_TOLERANCE


def test_different_decoder_or_one_changed_row_is_detected() -> None:
    for one, other in (
        (IMAGES, DECODED),
        (IMAGES / 255, DECODED / 255),
        (TABLE, with_row(TABLE, 77, TABLE[77] * 1.1)),
    ):
        assert difference(one, other) > fingerprint.ROUNDING_TOLERANCE


def test_float32_rounding_is_within_the_rounding_tolerance() -> None:
    assert difference(TABLE, TABLE.astype(np.float32)) < fingerprint.ROUNDING_TOLERANCE


def test_repaired_sample_is_not_compared_but_the_others_are() -> None:
    def read(numbers):
        if 77 in numbers:
            raise ProgramError("cut short")
        return TABLE[numbers]

    expected = fingerprint.fingerprint_of(read, len(TABLE))
    assert fingerprint.difference(expected, TABLE.__getitem__, len(TABLE)) == 0
    changed = with_row(TABLE, 78, 0).__getitem__
    assert fingerprint.difference(expected, changed, len(TABLE)) > fingerprint.ROUNDING_TOLERANCE


def test_fingerprint_samples_all_parts_of_a_huge_data_set() -> None:
    requested: list[int] = []
    found = fingerprint.fingerprint_of(lambda some: requested.extend(some) or list(some), 10**10)
    assert found.count >= 64
    assert {number * 20 // 10**10 for number in requested} == set(range(20))


STORED = TINY + "def data(): return [(row, row[0] > 0) for row in np.load('rows.npy')], []\n"


def test_slightly_different_floats_are_rejected(make_program: MakeProgram) -> None:
    path, rows = make_program(STORED), DRAWS.normal(size=(300, 6))
    np.save(path.with_name("rows.npy"), rows)
    spec = spec_of(path)
    open_replica(spec)
    np.save(path.with_name("rows.npy"), rows * 1.002)
    unload_program()
    with pytest.raises(
        DataSetError, match="has different samples, or a different order, on this machine"
    ):
        open_replica(spec)


@pytest.mark.parametrize(
    "draw", ["np.random.rand()", "random.random()", "np.random.default_rng().random()"]
)
def test_random_numbers_drawn_at_import_are_reproducible(
    make_program: MakeProgram, draw: str
) -> None:
    path, drawn = make_program(f"{TINY}\nimport random\nDRAWN = {draw}, {draw}"), set()
    for _ in range(2):
        unload_program()
        np.random.seed()  # noqa: NPY002
        load(str(path))
        drawn.add(sys.modules["train_it"].DRAWN)
    ((first, second),) = drawn
    assert first != second


@pytest.mark.slow
def test_pytorch_is_seeded_although_the_program_imports_it_first(make_program: MakeProgram) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    path = make_program(f"{TINY}\nimport torch\nprint(torch.rand(1).item())")
    code = f"from greedw_p2p.loading.main_file import load; load({str(path)!r})"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=True, timeout=120
    )
    assert float(done.stdout) == torch.rand(1, generator=torch.Generator().manual_seed(0)).item()


NOISY = """
import os, random
class Noisy(list):
    def __init__(self, samples):
        super().__init__(samples)
        self.transforms = [{"draw": GENERATOR}]
    def __getitem__(self, number):
        row, label = super().__getitem__(number)
        return 0 * row + self.transforms[0]["draw"](), label
plain = data
def data(): return Noisy(plain()[0]), []
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "generator",
    [
        "np.random.default_rng(5).random",
        "np.random.RandomState().rand",
        "(lambda own: lambda: own.random())(random.Random())",
    ],
)
def test_data_set_generator_is_seeded_by_sample_position_not_by_process(
    make_program: MakeProgram, generator: str
) -> None:
    runner = Rounds(spec_of(make_program(TINY + NOISY.replace("GENERATOR", generator)))).runner
    parts = MicroBatch(0, 0, 4), MicroBatch(0, 4, 8), MicroBatch(1, 0, 4), MicroBatch(0, 0, 4)
    *drawn, again = (runner._read(part)[0][:, 0].tolist() for part in parts)
    assert again == drawn[0]
    assert len({number for part in drawn for number in part}) == 12


def test_samples_that_cannot_be_seeded_are_noted_and_not_refused(make_program: MakeProgram) -> None:
    path = make_program(TINY + NOISY.replace("GENERATOR", "lambda: os.urandom(1)[0] / 9"))
    assert "a sample differs each time that it is read" in notes_of(path)
    Rounds(spec_of(path), 2).step()


WINDOWS = """
class Windows:
    def __len__(self): return COUNT
    def __getitem__(self, place): return np.full(6, place % 7 / 7), place % 2
def data(): return Windows(), []
"""


def test_billions_of_samples_train_without_a_permutation(make_program: MakeProgram) -> None:
    rounds = Rounds(spec_of(make_program(TINY + WINDOWS.replace("COUNT", "9 * 10**9"))))
    rounds.step()
    assert math.isfinite(rounds.losses[0])
    assert max(rounds.runner._sample_indices(MicroBatch(0, 0, 64))) > 8 * 10**9


def test_a_large_job_of_version_0_2_keeps_its_order(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("greedw_p2p.data.permutation.SORTED_SAMPLES_MAX", 100)
    spec, first = spec_of(make_program(TINY)), MicroBatch(0, 0, 16)
    old = Rounds(changed_spec(spec, program=None)).runner
    assert old._sample_indices(first) == epoch_permutation(1, 0, 300)[:16].tolist()
    assert Rounds(spec).runner._sample_indices(first) != old._sample_indices(first)

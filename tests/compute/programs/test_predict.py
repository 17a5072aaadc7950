"""``greedw predict`` runs the trained program locally, without a daemon."""

import functools
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import DataSetError
from greedw_p2p.loading.inference import program_prediction, trained
from greedw_p2p.loading.inference.outputs import to_json_value
from greedw_p2p.loading.inference.trained import TrainedProgram
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.registry import open_data
from tests.support.programs.trained import Train, json_output
from tests.support.programs.trained import state_dir as state_dir
from tests.support.programs.trained import train as train
from tests.support.specs import changed_spec

from .conftest import MakeProgram, RunCommand, unload_program
from .rounds import Rounds, spec_of
from .sources import CNN, HEAD
from .tiny import TINY

PREDICT_FUNCTIONS = """
def predict(model, batch):
    return scores(model, batch[0] if isinstance(batch, tuple) else batch)

def read(path):
    return list(np.loadtxt(path, ndmin=2))
"""


@pytest.fixture
def predict(state_dir: Path, run_greedw: RunCommand) -> RunCommand:
    return functools.partial(run_greedw, "predict", "--state-dir", state_dir)


def predictions_of(rounds: Rounds, *files: str) -> list[Any]:
    found = program_prediction.predict(
        TrainedProgram(rounds.spec, rounds.state, rounds.number), files
    )
    return [to_json_value(entry) for part in found for entry in part]


@pytest.mark.slow
def test_predict_handles_held_out_samples_files_and_standard_input(
    train: Train, predict: RunCommand, tmp_path: Path
) -> None:
    rounds = train(TINY + PREDICT_FUNCTIONS)
    model, held_out = rounds.arrays(), load(rounds.spec.data_dir).held_out
    rows = np.stack([row for row, _ in held_out])
    expected = 1 / (1 + np.exp(-(rows @ model["weights"] + model["bias"])))
    done = predict()
    assert done.returncode == 0, done.stderr
    warning, heading = done.stderr.splitlines()
    assert "has not seen the end of train-1" in warning
    assert heading == "Predictions of train-1 after round 2:"
    np.testing.assert_allclose(list(map(float, done.stdout.split())), expected, rtol=1e-5)

    first, second = tmp_path / "first \udcff.txt", tmp_path / "second.txt"
    np.savetxt(first, rows[:5])
    np.savetxt(second, rows[5:6])
    assert json_output(predict(first, second, "--json")) == {
        "schema": 1,
        "job": "train-1",
        "round": 2,
        "accuracy": None,
        "predictions": pytest.approx(expected[:6].tolist()),
    }
    array = tmp_path / "said.npy"
    answer = json_output(predict("-", "-o", array, "--json", stdin_text=second.read_text()))
    assert answer == {
        "schema": 1, "job": "train-1", "round": 2, "output": str(array), "shape": [1],
    }  # fmt: skip
    np.testing.assert_allclose(np.load(array), expected[5:6])


@pytest.mark.slow
def test_predict_function_can_be_added_after_training(
    make_program: MakeProgram,
) -> None:
    rounds = Rounds(spec_of(make_program(TINY)))
    with pytest.raises(ProgramError, match=r"train_it.py defines no function predict\(\)") as error:
        predictions_of(rounds)
    assert "greedw predict --program FILE" in error.value.hint
    unload_program()
    path = make_program(TINY + "def predict(model, batch): return [{'is': 1} for _ in batch[1]]")
    assert predictions_of(rounds) == [{"is": 1}] * 40
    with pytest.raises(ProgramError, match=r"train_it.py defines no function read\(\)"):
        predictions_of(rounds, str(path))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("function", "message"),
    [
        (
            "def predict(model, batch): return model['none']",
            r'\n  File "train_it.py", line 21, in p',
        ),
        ("def predict(model, batch): return batch[0][1:]", r"shape \(3, 6\) for 4 samples"),
        ("def predict(model, batch): return 7", "returned int for 4 samples"),
        ("def predict(model, batch): return [{1} for _ in batch[1]]", "returned set, which cannot"),
    ],
)
def test_faulty_predict_function_is_reported_with_the_users_lines(
    make_program: MakeProgram, function: str, message: str
) -> None:
    rounds = Rounds(spec_of(make_program(TINY + function)))
    with pytest.raises(ProgramError, match=message):
        predictions_of(rounds)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("def read(path): return path", "returned str, not samples"),
        ("def read(path): return 7", "returned int, not samples"),
        (
            "def read(path): raise OSError('worn out')",
            r"read\(\) of a.txt in .*: OSError: worn out",
        ),
    ],
)
def test_faulty_read_function_is_reported_with_the_file_or_return_type(
    make_program: MakeProgram, function: str, message: str
) -> None:
    path = make_program(TINY + PREDICT_FUNCTIONS + function, {"a.txt": ""})
    rounds = Rounds(spec_of(path))
    with pytest.raises(ProgramError, match=message):
        predictions_of(rounds, str(path.with_name("a.txt")))


NO_HELD_OUT = "all_data = data\ndef data(): return all_data()[0], []\n"
REMEDIES = {
    "no predict": ("del predict", "define predict(model, batch): an array"),
    "no read": ("del read", "define read(path)"),
    "one number": ("def predict(model, batch): return 7", "one entry for each sample"),
    "a set": ("def predict(model, batch): return [{1} for _ in batch]", "return numbers, text"),
    "one sample": ("def read(path): return 7", "even for a single one: [sample]"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REMEDIES)
def test_corrected_program_predicts_after_the_remedy(
    train: Train, predict: RunCommand, tmp_path: Path, name: str
) -> None:
    fault, remedy = REMEDIES[name]
    rounds = train(TINY + PREDICT_FUNCTIONS + fault)
    np.savetxt(samples := tmp_path / "samples.txt", np.zeros((3, 6)))
    assert remedy in " ".join(predict(samples).stderr.split())

    (corrected := tmp_path / "corrected.py").write_text(TINY + PREDICT_FUNCTIONS)
    answer = json_output(predict(samples, "--program", corrected, "--json"))

    expected = 1 / (1 + np.exp(-rounds.arrays()["bias"].item()))
    assert answer["predictions"] == pytest.approx([expected] * 3)


@pytest.mark.slow
def test_uneven_predictions_of_new_samples_are_written_after_each_remedy(
    train: Train, predict: RunCommand, tmp_path: Path
) -> None:
    uneven = "def predict(model, batch): return [[1] * n for n in range(len(batch))]"
    train(TINY + PREDICT_FUNCTIONS + NO_HELD_OUT + uneven)
    assert "give files with new samples" in predict().stderr
    np.savetxt(samples := tmp_path / "samples.txt", np.zeros((3, 6)))
    assert "or use --json" in " ".join(predict(samples, "-o", tmp_path / "out.npy").stderr.split())

    assert json_output(predict(samples, "--json"))["predictions"] == [[], [1], [1, 1]]


def test_pytorch_model_without_predict_function_matches_the_exported_model(
    make_program: MakeProgram,
) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    rounds = Rounds(spec_of(make_program(CNN + "def read(path): return [data()[1][0][0]]")))
    rounds.step()
    program = load(rounds.spec.data_dir)
    model = program.model(1)
    model.load_state_dict({name: torch.from_numpy(a) for name, a in rounds.arrays().items()})
    with torch.no_grad():
        expected = model.eval()(torch.stack([row for row, _ in program.held_out]))
    np.testing.assert_allclose(predictions_of(rounds), expected, atol=1e-6)
    without_label = predictions_of(rounds, "/anything")
    np.testing.assert_allclose(without_label, expected[:1], atol=1e-6)


def test_large_frozen_parameters_are_exported_only_if_randomly_initialized(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    monkeypatch.setattr("greedw_p2p.compute.pytorch.export.saving.CONSTANT_BYTES_MAX", 10)
    source = """
AT_IMPORT = nn.Linear(6, 6, bias=False)
def model():
    loaded, drawn = nn.Linear(6, 6, bias=False), nn.Linear(6, 6, bias=False)
    nn.init.eye_(loaded.weight)
    frozen = nn.Sequential(loaded, drawn, AT_IMPORT).requires_grad_(False)
    return nn.Sequential(*frozen, nn.Linear(6, 2, bias=False))
"""
    rounds = Rounds(spec_of(make_program(HEAD + source), seed=9))
    expected = rounds.backend._dry_run.model.state_dict()
    found = TrainedProgram(rounds.spec, rounds.state, 0).state_dict()
    assert list(found) == ["1.weight", "2.weight", "3.weight"]
    assert all(tensor.equal(expected[name]) for name, tensor in found.items())
    assert "load the file with strict=False" in capsys.readouterr().err


@pytest.mark.parametrize("source", [TINY, CNN], ids=["numpy", "pytorch"])
def test_a_job_of_version_0_2_is_exported_without_its_data(
    make_program: MakeProgram, source: str
) -> None:
    if source is CNN:
        pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    path = make_program(source)
    facts = open_data(PROGRAM, str(path))
    old = {"program": None, "data_digest": facts.digest, "payload_bytes": facts.payload_bytes}
    rounds = Rounds(changed_spec(spec_of(path), **old))
    rounds.step()
    unload_program()
    make_program(source + "def data(): raise FileNotFoundError")
    found, expected = TrainedProgram(rounds.spec, rounds.state, 1).state_dict(), rounds.arrays()
    assert list(found) == list(expected)
    assert all(found[name].tolist() == expected[name].tolist() for name in expected)


def test_model_is_exported_once_its_arrays_are_restored(make_program: MakeProgram) -> None:
    rounds = Rounds(spec_of(make_program(TINY)))
    unload_program()
    make_program(TINY.replace("bias", "offset"))
    with pytest.raises(DataSetError, match="has different arrays") as refused:
        TrainedProgram(rounds.spec, rounds.state, 0).state_dict()
    assert "restore" in refused.value.hint
    unload_program()

    make_program(TINY)

    assert list(TrainedProgram(rounds.spec, rounds.state, 0).state_dict()) == list(rounds.arrays())


def test_predict_without_the_data_does_not_reinitialize_the_model(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    source = """
class Net(nn.Linear):
    is_ready, centre = False, None
    def forward(self, x):
        if not self.is_ready:
            self.centre, self.is_ready = x.mean(0), True
            self.bias.data.fill_(x.std())
        return super().forward(x - self.centre)
def model(): return Net(6, 2)
def read(path): return [(torch.ones(6),)]
"""
    rounds = Rounds(spec_of(make_program(HEAD + source)))
    rounds.step()
    expected = predictions_of(rounds, "/anything")
    file = rounds.model_file
    monkeypatch.setattr(trained, "read_model_file", lambda _: file)  # as in a state directory
    make_program(HEAD + source + "def data(): raise FileNotFoundError")
    assert torch.tensor(predictions_of(rounds, "/anything")).allclose(torch.tensor(expected))


WORDS = """
def words():
    with open(TABLE) as file: return sorted(set(file.read().split()))
plain_data = data
def data():
    {fill}
    train, held_out = plain_data()
    return [(row * len(words()), label) for row, label in train], held_out
def predict(model, batch): return batch
def read(path): return [{lookup}]
"""
VOCABULARIES = {
    "dict": ("IDS = {}", "IDS.update(zip(words(), range(9)))", "IDS.get('dog', -1)"),
    "global": ("DOG = -1", "global DOG; DOG = words().index('dog')", "DOG"),
    "class": ("class Ids: dog = -1", "Ids.dog = words().index('dog')", "Ids.dog"),
}


@pytest.mark.parametrize("kind", VOCABULARIES)
@pytest.mark.parametrize("text", ["ant cat dog", None], ids=["changed", "missing"])
def test_predict_refuses_another_vocabulary(
    make_program: MakeProgram, tmp_path: Path, kind: str, text: str | None
) -> None:
    (table := tmp_path / "table.txt").write_text("cat dog")
    start, fill, lookup = VOCABULARIES[kind]
    source = f"{TINY}\nTABLE = {str(table)!r}\n{start}{WORDS.format(fill=fill, lookup=lookup)}"
    rounds = Rounds(spec_of(make_program(source)))
    job = TrainedProgram(rounds.spec, rounds.state, rounds.number)
    assert [list(part) for part in program_prediction.predict(job, ["/anything"])] == [[1]]

    table.unlink()
    if text is not None:
        table.write_text(text)

    with pytest.raises(DataSetError, match=r"vocabulary or class list .* would not be the job's"):
        next(program_prediction.predict(job, ["/anything"]))
    assert list(job.state_dict()) == list(rounds.arrays())

    table.write_text("cat dog")
    job = TrainedProgram(rounds.spec, rounds.state, rounds.number)
    assert [list(part) for part in program_prediction.predict(job, ["/anything"])] == [[1]]

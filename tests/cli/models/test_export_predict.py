"""``greedw export`` and ``greedw predict``: using a model without its training data."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.data.language.texts import load_texts
from tests.cli.trained_models import write_trained_model

Run = Callable[..., Any]
PAGE = Path(__file__).parents[3] / "docs" / "results.md"
TEXTS = ("Pay the INVOICE, Zoë!", "don't miss lunch with a friend", "what?", "bank and party, due")


@pytest.fixture(scope="module")
def digits(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the state directory of a node that trained on the embedded digits."""
    state_dir = tmp_path_factory.mktemp("digits")
    write_trained_model(state_dir, "mnist-2nn", 31)
    return state_dir


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("data") / "mail.tsv"
    words = {
        "bill": ["invoice", "pay", "amount", "due", "account", "bank"],
        "chat": ["hello", "lunch", "party", "friend", "weekend", "film"],
    }
    random = np.random.default_rng(1)
    lines = [
        f"{label}\tthe {' '.join(random.choice(own, 4))} , isn't it !"
        for _ in range(60)
        for label, own in words.items()
    ]
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory, table: Path) -> Path:
    """Return the state directory of a node whose training texts have since been moved."""
    state_dir = tmp_path_factory.mktemp("texts")
    known = load_texts(str(table))
    write_trained_model(
        state_dir, "text-cnn", 3, str(table), ModelLabels(known.classes, known.vocabulary)
    )
    table.rename(table.with_name("moved.tsv"))
    return state_dir


def documented(containing: str) -> str:
    """Return the only Python block of the documentation page that contains the text."""
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (block,) = (block for block in blocks if containing in block)
    return block


def predicted_labels(greedw: Run, *arguments: object) -> list[str]:
    answer = greedw("predict", *arguments, "--json")
    assert answer.code == 0, answer.err
    return [entry["label"] for entry in json.loads(answer.out)["predictions"]]


def run_without_greedw(lines: str, directory: Path) -> str:
    """Run code in a process that cannot import greedw."""
    blocked = "import sys; sys.modules.update(greedw_p2p=None, greedw_daemon=None)\n"
    command = [sys.executable, "-c", blocked + lines]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True)
    return done.stdout.strip()


def test_built_in_model_is_not_exported_as_a_directory(
    digits: Path, greedw: Run, tmp_path: Path
) -> None:
    done = greedw("export", "-o", f"{tmp_path}/model/", "--state-dir", digits)
    assert done.code == 1
    assert "is a built-in job" in done.err
    assert not (tmp_path / "model").exists()
    assert "export a .safetensors or .npz file instead" in done.err
    for name in "model.safetensors", "model.npz":
        assert greedw("export", "-o", tmp_path / name, "--state-dir", digits).code == 0


def test_eight_documented_lines_of_numpy_classify_digits_as_predict_does(
    digits: Path, greedw: Run, tmp_path: Path
) -> None:
    assert greedw("export", "-o", tmp_path / "model.npz", "--state-dir", digits).code == 0
    images = load_digits("").held_out.images[:300]
    header = b"\0\0\x08\x03" + b"".join(size.to_bytes(4, "big") for size in (300, 28, 28))
    (tmp_path / "images.idx").write_bytes(header + images.tobytes())
    lines = documented("images.idx")
    assert len([line for line in lines.splitlines() if line]) == 8
    output = run_without_greedw(lines, tmp_path)
    assert output == str(predicted_labels(greedw, tmp_path / "images.idx", "--state-dir", digits))


@pytest.mark.slow
def test_documented_lines_of_numpy_classify_texts_as_predict_does(
    texts: Path, greedw: Run, tmp_path: Path
) -> None:
    assert greedw("export", "-o", tmp_path / "texts.npz", "--state-dir", texts).code == 0
    given = [word for text in TEXTS for word in ("--text", text)]
    expected = predicted_labels(greedw, *given, "--state-dir", texts)
    assert len(set(expected)) == 2
    lines = documented("texts.npz")
    assert lines.count('"Send me the money!"') == 1
    for text, label in zip(TEXTS, expected, strict=True):
        assert (
            run_without_greedw(lines.replace('"Send me the money!"', repr(text)), tmp_path) == label
        )


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["model.npz", "model.safetensors"])
def test_exported_model_answers_as_its_checkpoint_does(
    texts: Path, digits: Path, greedw: Run, tmp_path: Path, name: str
) -> None:
    for state_dir, inputs in ((texts, ("--text", TEXTS[0])), (digits, (seven(tmp_path),))):
        model = tmp_path / name
        assert greedw("export", "-o", model, "--state-dir", state_dir).code == 0
        here = greedw("predict", *inputs, "--json", "--state-dir", state_dir)
        anywhere = greedw("predict", "--model", model, *inputs, "--json")
        assert (anywhere.code, anywhere.out) == (0, here.out)


def test_predict_takes_texts_from_options_or_files_without_the_training_data(
    texts: Path, greedw: Run, tmp_path: Path
) -> None:
    one, two = tmp_path / "one.txt", tmp_path / "two.tsv"
    one.write_text("pay the bank\n\nlunch with a friend\n", encoding="utf-8")
    two.write_text("bill\tan invoice\n", encoding="utf-8")
    answer = greedw("predict", one, "--text", "party at the weekend", "--state-dir", texts)
    assert re.findall(r"(?m)^\w+", answer.out) == ["bill", "chat", "chat"]
    assert answer.err == "Predictions of text-cnn-1 after round 3:\n"
    answer = greedw("predict", two, "--state-dir", texts)
    assert answer.out.startswith("1 of 1 sample correct: accuracy 100.0 %")
    answer = greedw("predict", "pay the bank", "--state-dir", texts)
    assert answer.code == 6
    assert 'greedw predict --text "the text"' in " ".join(answer.err.split())
    assert greedw("predict", "--text", " ", "--state-dir", texts).code == 6
    assert greedw("predict", "--state-dir", texts).code == 2


def test_checkpoint_without_a_vocabulary_takes_it_from_the_data(
    table: Path, texts: Path, greedw: Run, tmp_path: Path
) -> None:
    moved = table.with_name("moved.tsv")
    here = tmp_path / "here.tsv"
    here.write_bytes(moved.read_bytes())
    old = tmp_path / "old"
    write_trained_model(old, "text-cnn", 3, str(here))
    inputs = ("--text", TEXTS[0], "--state-dir", old)
    expected = predicted_labels(greedw, "--text", TEXTS[0], "--state-dir", texts)
    assert predicted_labels(greedw, *inputs) == expected
    here.unlink()
    refused = greedw("predict", *inputs)
    assert refused.code == 6
    assert "--data PATH" in refused.err
    assert predicted_labels(greedw, *inputs, "--data", moved) == expected
    exported = greedw("export", "-o", tmp_path / "old.npz", "--state-dir", old)
    assert exported.code == 0
    assert "without labels and vocabulary" in exported.err
    bare = ("--model", tmp_path / "old.npz", "--text", TEXTS[0])
    assert "--data FILE" in greedw("predict", *bare).err
    assert predicted_labels(greedw, *bare, "--data", moved) == expected


def test_other_texts_do_not_replace_the_vocabulary_of_an_export(
    table: Path, texts: Path, greedw: Run, tmp_path: Path
) -> None:
    other, model = tmp_path / "other.tsv", tmp_path / "model.npz"
    other.write_text(table.with_name("moved.tsv").read_text().replace("bill", "work"))
    assert greedw("export", "-o", model, "--state-dir", texts).code == 0
    inputs = "--model", model, "--text", TEXTS[0], "--text", TEXTS[1]
    assert predicted_labels(greedw, *inputs, "--data", other) == predicted_labels(greedw, *inputs)


def seven(directory: Path) -> Path:
    """Draw a realistic digit: large, off-center, and in color on white."""
    digit = load_digits("").held_out
    number = int(np.flatnonzero(digit.labels == 7)[0])
    ink = Image.fromarray(digit.images[number].reshape(28, 28)).resize((220, 220))
    page = Image.new("RGB", (640, 400), "white")
    page.paste((20, 30, 160), (330, 90), ink)
    page.save(directory / "seven.jpg")
    return directory / "seven.jpg"


def test_images_are_classified_and_their_preprocessing_is_reported(
    digits: Path, greedw: Run, tmp_path: Path
) -> None:
    directory = tmp_path / "scans"
    directory.mkdir()
    seven(directory).rename(directory / "10.jpg")
    samples = load_digits("").held_out
    Image.fromarray(samples.images[0].reshape(28, 28)).save(directory / "2.png")
    (directory / "notes.txt").write_text("about the scans")
    answer = greedw("predict", directory, "--state-dir", digits)
    assert answer.code == 0, answer.err
    assert [line.split("\t")[::2] for line in answer.out.splitlines()] == [
        [str(samples.labels[0]), str(directory / "2.png")],
        ["7", str(directory / "10.jpg")],
    ]
    assert "1 of 2 images: scaled to 28 x 28, inverted\n" in answer.err
    assert "1 of 2 images: used unchanged\n" in answer.err
    both = (directory / "2.png", directory / "10.jpg")
    assert greedw("predict", *both, "--labels", both[0], "--state-dir", digits).code == 2
    assert len(predicted_labels(greedw, *both, "--state-dir", digits)) == 2

    (directory / "7").mkdir()
    (directory / "10.jpg").rename(directory / "7" / "10.jpg")
    (directory / "2.png").unlink()
    answer = greedw("predict", directory, "--state-dir", digits)
    assert answer.out.startswith("1 of 1 sample correct")
    (directory / "7" / "10.jpg").write_bytes(b"\x89PNG\r\n\x1a\n cut off")
    answer = greedw("predict", directory, "--state-dir", digits)
    assert answer.code == 6
    assert "10.jpg" in answer.err


def write_idx(path: Path, array: np.ndarray) -> Path:
    sizes = b"".join(size.to_bytes(4, "big") for size in array.shape)
    path.write_bytes(b"\0\0\x08" + bytes([array.ndim]) + sizes + array.astype(np.uint8).tobytes())
    return path


def refusal(greedw: Run, *arguments: object) -> str:
    refused = greedw("predict", *arguments)
    assert refused.code == 6, refused
    return " ".join(refused.err.split())


def test_pictures_are_classified_after_each_remedy(
    digits: Path, greedw: Run, tmp_path: Path
) -> None:
    (scans := tmp_path / "scans").mkdir()
    inputs = scans, "--state-dir", digits
    assert "put PNG or JPEG files there" in refusal(greedw, *inputs)
    picture = seven(scans)
    assert predicted_labels(greedw, *inputs) == ["7"]

    labels = write_idx(tmp_path / "labels.idx", np.array([7]))
    assert "into subdirectories 0 to 9" in refusal(greedw, *inputs, "--labels", labels)
    (scans / "7").mkdir()
    picture.rename(scans / "7" / picture.name)
    assert greedw("predict", *inputs).out.startswith("1 of 1 sample correct")


@pytest.mark.parametrize(
    ("shape", "label", "remedy"),
    [
        ((0, 28, 28), 7, "fetch the file again"),
        ((1, 14, 14), 7, "digits are 28 x 28 pixels"),
        ((1, 28, 28), 10, "a label from 0 to 9"),
    ],
)
def test_idx_file_is_classified_after_the_remedy(
    digits: Path, greedw: Run, tmp_path: Path, shape: tuple[int, ...], label: int, remedy: str
) -> None:
    images = write_idx(tmp_path / "images.idx", np.zeros(shape))
    labels = write_idx(tmp_path / "labels.idx", np.array([label]))
    inputs = images, "--labels", labels, "--state-dir", digits
    assert remedy in refusal(greedw, *inputs)

    samples = load_digits("").held_out
    write_idx(images, samples.images[samples.labels == 7][:1].reshape(1, 28, 28))
    write_idx(labels, np.array([7]))
    assert greedw("predict", *inputs).out.startswith("1 of 1 sample correct")


def test_texts_are_classified_after_each_remedy(texts: Path, greedw: Run, tmp_path: Path) -> None:
    state = "--state-dir", texts
    assert '--text "the text"' in refusal(greedw, "pay the bank", *state)
    assert "type at least one" in refusal(greedw, "--text", " ", *state)
    assert predicted_labels(greedw, "--text", "pay the bank", *state) == ["bill"]

    (mail := tmp_path / "mail.txt").write_text("pay the bank\n")
    (labels := tmp_path / "labels.txt").write_text("bill\n")
    assert "each label before its text" in refusal(greedw, mail, "--labels", labels, *state)
    mail.write_text("bill\tpay the bank\n")
    assert greedw("predict", mail, *state).out.startswith("1 of 1 sample correct")


def test_file_of_an_older_job_is_classified_once_that_job_is_named(
    table: Path, texts: Path, greedw: Run, tmp_path: Path
) -> None:
    state_dir = Path(shutil.copytree(texts, tmp_path / "state"))
    write_trained_model(state_dir, "mnist-2nn", 31)
    inputs = table.with_name("moved.tsv"), "--state-dir", state_dir
    assert "select another job with --job JOB" in refusal(greedw, *inputs)

    assert "of 120 samples correct" in greedw("predict", *inputs, "--job", "text-cnn-1").out

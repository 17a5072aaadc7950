import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.errors import DataSetError

from .conftest import MnistDirectory

MakeDirectory = Callable[..., MnistDirectory]


def test_embedded_digits_match_published_data() -> None:
    digits = load_digits("")
    assert (len(digits.train), len(digits.held_out)) == (8000, 2000)
    assert digits.digest.hex() == "255696d4e640525275bca02dd77de940"
    labels = np.concatenate([digits.train.labels, digits.held_out.labels])
    counts = [1001, 1127, 991, 1032, 980, 863, 1014, 1070, 944, 978]
    assert np.bincount(labels).tolist() == counts


def test_embedded_training_and_held_out_images_are_disjoint() -> None:
    digits = load_digits("")
    trained_on = {image.tobytes() for image in digits.train.images}
    assert not any(image.tobytes() in trained_on for image in digits.held_out.images)


@pytest.mark.parametrize("held_out", ["t10k", "t2k"])
@pytest.mark.parametrize("separator", ["-", "."])
@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_directory_is_read_with_every_common_file_naming(
    make_directory: MakeDirectory, held_out: str, separator: str, suffix: str
) -> None:
    directory = make_directory(held_out, separator, suffix)
    digits = load_digits(str(directory.path))
    assert digits.train.images.tobytes() == directory.arrays[0].tobytes()
    assert digits.train.labels.tobytes() == directory.arrays[1].tobytes()
    assert digits.held_out.images.tobytes() == directory.arrays[2].tobytes()
    assert digits.held_out.labels.tobytes() == directory.arrays[3].tobytes()


def test_the_digest_does_not_depend_on_names_or_compression(make_directory: MakeDirectory) -> None:
    plain, compressed = make_directory("t10k", "-", ""), make_directory("t2k", ".", ".gz")
    assert load_digits(str(plain.path)).digest == load_digits(str(compressed.path)).digest


@pytest.mark.parametrize("number", range(4))
def test_the_digest_changes_with_one_byte_of_any_file(
    make_directory: MakeDirectory, number: int
) -> None:
    directory = make_directory()
    before = load_digits(str(directory.path)).digest
    directory.arrays[number].flat[-1] ^= 1
    directory.write()
    assert load_digits(str(directory.path)).digest != before


def test_digest_changes_if_sample_moves_between_splits(make_directory: MakeDirectory) -> None:
    directory = make_directory()
    before = load_digits(str(directory.path)).digest
    images, labels = (np.concatenate(directory.arrays[first::2]) for first in (0, 1))
    moved = (images[:6], labels[:6], images[6:], labels[6:])
    replace(directory, arrays=moved).write()
    assert load_digits(str(directory.path)).digest != before


@pytest.mark.parametrize("number", range(4))
def test_missing_file_is_reported_with_required_file_names(
    make_directory: MakeDirectory, number: int
) -> None:
    directory = make_directory()
    directory.file(number).unlink()
    with pytest.raises(
        DataSetError, match=f"{directory.path} has no {directory.names[number]}"
    ) as error:
        load_digits(str(directory.path))
    assert "train-images-idx3-ubyte" in error.value.hint


def test_fifo_in_place_of_file_does_not_block(make_directory: MakeDirectory) -> None:
    directory = make_directory()
    directory.file(0).unlink()
    os.mkfifo(directory.file(0))
    with pytest.raises(DataSetError, match="has no train-images"):
        load_digits(str(directory.path))


@pytest.mark.parametrize("name", ["nowhere", "file", "x" * 5000, "nul\0byte"])
def test_invalid_data_directory_is_reported(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataSetError, match=r"data directory|valid file or directory name"):
        load_digits(str(tmp_path / name))


def test_image_and_label_counts_must_match(make_directory: MakeDirectory) -> None:
    directory = make_directory()
    images, labels, *rest = directory.arrays
    replace(directory, arrays=(images, labels[:-1], *rest)).write()
    with pytest.raises(DataSetError, match=r"train-images.* 7 images.*train-labels.* 6 labels"):
        load_digits(str(directory.path))


@pytest.mark.parametrize("shape", [(7, 28, 27), (7, 14, 14), (0, 28, 28)])
def test_wrong_image_size_or_empty_image_file_is_rejected(
    make_directory: MakeDirectory, shape: tuple[int, ...]
) -> None:
    directory = make_directory()
    images = np.zeros(shape, np.uint8)
    replace(directory, arrays=(images, *directory.arrays[1:])).write()
    with pytest.raises(DataSetError, match=r"train-images.* not one or more images of 28 x 28"):
        load_digits(str(directory.path))


def test_label_above_nine_is_rejected(make_directory: MakeDirectory) -> None:
    directory = make_directory()
    directory.arrays[3][1] = 10
    directory.write()
    with pytest.raises(DataSetError, match=r"t10k-labels.* the label 10"):
        load_digits(str(directory.path))


def test_loaded_digits_are_read_only(make_directory: MakeDirectory) -> None:
    digits = load_digits(str(make_directory().path))
    with pytest.raises(ValueError, match="read-only"):
        digits.train.images[0, 0] = 1


def test_file_given_as_data_directory_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "train-images-idx3-ubyte"
    file.touch()
    with pytest.raises(DataSetError, match=f"{file} is a file, not a data directory"):
        load_digits(str(file))


def test_emnist_digits_are_read_under_their_file_names(make_directory: MakeDirectory) -> None:
    directory = make_directory("t10k", "-", ".gz")
    digest = load_digits(str(directory.path)).digest
    for name in directory.names:
        file = directory.path / name
        file.rename(directory.path / f"emnist-digits-{name.replace('t10k', 'test')}")
    (directory.path / "emnist-letters-train-images-idx3-ubyte.gz").write_bytes(b"")
    assert load_digits(str(directory.path)).digest == digest


def test_files_unpacked_into_subdirectories_are_found(make_directory: MakeDirectory) -> None:
    directory = make_directory("test", "-", "")
    digest = load_digits(str(directory.path)).digest
    for name in directory.names:
        content = (directory.path / name).read_bytes()
        (directory.path / name).unlink()
        (directory.path / name).mkdir()
        (directory.path / name / name).write_bytes(content)
    assert load_digits(str(directory.path)).digest == digest


def test_data_set_with_too_many_classes_is_rejected_by_name(tmp_path: Path) -> None:
    (tmp_path / "emnist-letters-train-images-idx3-ubyte.gz").write_bytes(b"")
    with pytest.raises(DataSetError, match=r"emnist-letters, which has 26 classes.* have 10"):
        load_digits(str(tmp_path))


def test_web_page_saved_as_data_file_is_reported(make_directory: MakeDirectory) -> None:
    directory = make_directory("t10k", "-", ".gz")
    directory.file(0).write_text("<!DOCTYPE html>\n<html><head><title>403 Forbidden</title></head>")
    with pytest.raises(DataSetError, match=r"train-images.* is a web page") as refused:
        load_digits(str(directory.path))
    assert "download the data file" in refused.value.hint

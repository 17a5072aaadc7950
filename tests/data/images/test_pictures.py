"""Conversion of users' pictures to the digit format that the models expect."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.data.images.pictures import pictures_in, read_picture
from greedw_p2p.errors import DataSetError

SAMPLES = load_digits("").held_out
DIGIT = SAMPLES.images[0].reshape(28, 28)
LARGE = np.asarray(Image.fromarray(DIGIT).resize((200, 200)))
INK_FRACTION = LARGE[..., None] / np.float32(255)
SCALED = "scaled to 28 x 28"


def colored(ink: tuple[int, ...], paper: tuple[int, ...]) -> Image.Image:
    colors = INK_FRACTION * np.array(ink) + (1 - INK_FRACTION) * np.array(paper)
    return Image.fromarray(colors.astype(np.uint8))


def on_transparent(gray: int) -> Image.Image:
    drawn = np.full((200, 200, 4), gray, np.uint8)
    drawn[..., 3] = LARGE
    return Image.fromarray(drawn)


def photographed() -> Image.Image:
    """Return a small, pale, noisy digit on a page with uneven lighting."""
    page = np.zeros((480, 640), np.float32)
    page[200:400, 50:250] = LARGE
    light = np.linspace(1, 0.75, 640) * np.linspace(1, 0.9, 480)[:, None]
    noise = np.random.default_rng(1).normal(0, 5, page.shape)
    return Image.fromarray(((220 - 0.5 * page) * light + noise).clip(0, 255).astype(np.uint8))


@pytest.mark.parametrize(
    ("name", "draw", "changes"),
    [
        ("large.png", lambda: Image.fromarray(LARGE), (SCALED,)),
        ("ink.jpg", lambda: Image.fromarray(255 - LARGE), (SCALED, "inverted")),
        ("red.png", lambda: colored((200, 30, 40), (120, 170, 230)), (SCALED, "inverted")),
        ("16bit.png", lambda: Image.fromarray(65535 - LARGE.astype(np.uint16) * 257),
         (SCALED, "inverted")),
        ("black.png", lambda: on_transparent(0), (SCALED, "inverted")),
        ("white.png", lambda: on_transparent(255), (SCALED,)),
        ("photo.jpg", photographed, (SCALED, "inverted", "contrast raised")),
    ],
)  # fmt: skip
def test_picture_of_any_size_and_color_is_converted_to_its_digit(
    tmp_path: Path, name: str, draw: Callable[[], Image.Image], changes: tuple[str, ...]
) -> None:
    draw().save(tmp_path / name)
    found = read_picture(tmp_path / name)
    assert found is not None
    assert found.changes == changes
    assert found.pixels.shape == (28, 28)
    assert np.corrcoef(found.pixels.ravel(), DIGIT.ravel())[0, 1] > 0.95


def test_picture_of_the_right_size_keeps_every_pixel(tmp_path: Path) -> None:
    for name, pixels, changes in (("a.png", DIGIT, ()), ("b.png", 255 - DIGIT, ("inverted",))):
        Image.fromarray(pixels).save(tmp_path / name)
        found = read_picture(tmp_path / name)
        assert found is not None
        assert (found.pixels == DIGIT).all()
        assert found.changes == changes


def test_non_picture_is_distinguished_from_damaged_blank_and_misnamed_pictures(
    tmp_path: Path,
) -> None:
    file = tmp_path / "it"
    file.write_bytes(b"\0\0\x08\x03 an IDX file")
    assert read_picture(file) is None
    Image.new("RGB", (60, 40), "white").save(tmp_path / "blank.png")
    Image.fromarray(LARGE).save(tmp_path / "cut.bmp")
    (tmp_path / "cut.bmp").write_bytes((tmp_path / "cut.bmp").read_bytes()[:3000])
    (tmp_path / "page.png").write_text("<!DOCTYPE html>")
    wrong = {
        "blank.png": "is blank",
        "cut.bmp": "truncated",
        "page.png": "not a format that greedw can read",
    }
    for name, message in wrong.items():
        with pytest.raises(DataSetError, match=rf"{name}.* {message}"):
            read_picture(tmp_path / name)


def test_pictures_in_directory_are_listed_in_natural_order(tmp_path: Path) -> None:
    for name in ("10.png", "2.PNG", "b1.jpg", ".hidden.png", "Thumbs.db", "notes.txt"):
        (tmp_path / name).touch()
    assert [path.name for path in pictures_in(tmp_path)] == ["2.PNG", "10.png", "b1.jpg"]

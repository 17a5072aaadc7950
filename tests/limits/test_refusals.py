"""Input beyond a limit gets a short error with its name, within 1 GB and 10 s of CPU time.

``tests/whole_runs/test_project_limits.py`` has the inputs of a whole run.
"""

import gzip
import io
import json
import os
import shutil
import struct
import zipfile
import zlib
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from greedw_p2p.compute.jobs.built_in.trained import _IMAGE_SHAPES
from greedw_p2p.compute.models.layout import Layout
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.errors import CheckpointError
from tests.limits.capped import assert_refused, capped_greedw, sparse
from tests.stored.archives import unpack

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def written(content):
    return lambda name: Path(name).write_bytes(content() if callable(content) else content)


def starting_with(start, nbytes=4 * 10**9):
    return lambda name: sparse(name, start, nbytes)


def device(name):
    os.symlink("/dev/zero", name)


def repeated_gzip(line, megabytes):
    return lambda: gzip.compress(line * (10**6 // len(line))) * megabytes


def many_edges(name):
    block = "".join(f"{n % 97} {n % 89}\n" for n in range(10**6)).encode()
    with open(name, "wb") as file:
        file.writelines([block] * 32)


SETTINGS = {
    "arrays": (written(b"share = " + b"[" * 2000 + b"]" * 2000), "the limit is 100 levels"),
    "keys": (written(b"a." * 30_000 + b"a = 1"), "the limit is 100 levels"),
    "number": (written(b"share = " + b"1" * 5000), "the limit is 1,000 digits"),
    "large": (sparse, "the limit is 64 KiB"),
    "pipe": (os.mkfifo, "nothing has written within 3 s"),
    "device": (device, "it is a device"),
}


@pytest.mark.parametrize("case", SETTINGS)
@pytest.mark.parametrize(
    "command",
    ["config check", "train mnist-2nn --config input.toml", "lab up --profile input.toml"],
)
def test_settings_are_refused(case, command):
    create, reason = SETTINGS[case]
    create("input.toml")
    variables = {"GREEDW_CONFIG": "input.toml"} if command == "config check" else {}
    assert_refused(capped_greedw(*command.split(), **variables), "input.toml", reason)


DATA = {
    "archive": ("graph", written(repeated_gzip(b"1 2\n", 2500)), "the limit is 200 times"),
    "detected archive": ("", written(repeated_gzip(b"1 2\n", 2500)), "the limit is 200 times"),
    "archive of texts": ("texts", written(repeated_gzip(b"a\tb\n", 2500)), "200 times"),
    "archive of vectors": ("vectors", written(repeated_gzip(b"a 1 2\n", 2500)), "200 times"),
    "layers": (
        "graph",
        written(gzip.compress(gzip.compress(gzip.compress(gzip.compress(b"1 2\n"))))),
        "the limit is 3 layers",
    ),
    "edges": ("", many_edges, "the limit is 31,250,000 with 1 GB of memory"),
    "false count": ("", written(b"# Nodes: 9 Edges: 9000000000\n1 2\n"), "too many edges"),
    "line": ("", starting_with(b"1 2\n"), "the limit is 1 MiB"),
    "edge line": ("", starting_with(b"1 2\n" * 20_000), "the limit is 128 KiB"),
    "texts": ("texts", starting_with(b"a\tb\n" * 300_000), "the limit is 1 GB"),
    "pipe": ("", os.mkfifo, "not a regular file"),
    "pipe of edges": ("graph", os.mkfifo, "nothing has written within 3 s"),
    "pipe of a token": ("token", os.mkfifo, "nothing has written within 3 s"),
    "device": ("graph", device, "it is a device"),
    "program": ("program", sparse, "64 MiB"),
}


@pytest.mark.parametrize("case", DATA)
def test_data_file_is_refused(case):
    kind, create, reason = DATA[case]
    create("input")
    options = ["--kind", kind] if kind else []
    assert_refused(capped_greedw("check", *options, "input"), "input", reason)


def npz(shape, content=b"", repeats=1):
    def create(name):
        header = {"descr": "<f4", "fortran_order": False, "shape": shape}
        with (
            zipfile.ZipFile(name, "w", zipfile.ZIP_DEFLATED) as archive,
            archive.open("w1.npy", "w") as member,
        ):
            np.lib.format.write_array_header_1_0(member, header)
            member.writelines([content] * repeats)

    return create


def safetensors(header):
    encoded = json.dumps(header).encode()
    return written(struct.pack("<Q", len(encoded)) + encoded)


MODELS = {
    "false shape": (npz((10**6, 10**6)), "declares 4,000,000,000,000 bytes"),
    "negative shape": (npz((-1, 10**30)), "not an exported model"),
    "archive": (npz((35 * 10**6,), bytes(10**6), 140), "the limit is 200 times"),
    "false length": (written(struct.pack("<Q", 2**60) + b"{}"), "not an exported model"),
    "false offsets": (
        safetensors({"w1": {"dtype": "F32", "shape": [2**38], "data_offsets": [0, 2**40]}}),
        "not an exported model",
    ),
    "large": (starting_with(b"", 10**10), "the limit is 9 GiB"),
    "pipe": (os.mkfifo, "not a regular file"),
    "device": (device, "not a regular file"),
}


@pytest.mark.parametrize("case", MODELS)
def test_exported_model_is_refused(case):
    create, reason = MODELS[case]
    create("input.npz")
    assert_refused(capped_greedw("predict", "--model", "input.npz", "a.png"), "input.npz", reason)


def png(side):
    """Return a small picture whose header declares another size."""
    Image.new("RGBA", (1, 1)).save(file := io.BytesIO(), "PNG")
    content = file.getvalue()
    chunk = b"IHDR" + struct.pack(">II", side, side) + content[24:29]
    return content[:12] + chunk + struct.pack(">I", zlib.crc32(chunk)) + content[33:]


def blank_png(side):
    """Return a complete picture with transparency, which needs four bytes for each pixel."""
    Image.new("1", (side, side)).save(file := io.BytesIO(), "PNG", transparency=0)
    return file.getvalue()


def idx(*shape):
    return struct.pack(">4I", 0x803, *shape)


PICTURES = {
    "pixels": ("input.png", written(png(13_000)), "the limit is 160,000,000 pixels"),
    "more pixels": ("input.png", written(png(10**6)), "the limit is 160,000,000 pixels"),
    "false header": ("input.png", written(png(12_000)), "is truncated"),
    "memory": ("input.png", written(partial(blank_png, 12_000)), "the limit is 1 GB"),
    "large": ("input.png", starting_with(png(1)), "the limit is 512 MiB"),
    "pipe": ("input.png", os.mkfifo, "nothing has written within 3 s"),
    "device": ("input.png", device, "it is a device"),
    "large IDX": ("input", starting_with(idx(5 * 10**6, 28, 28)), "the limit is 1 GiB"),
    "false IDX": ("input", written(idx(0, 2**32 - 1, 2**32 - 1)), "the limit is 1 GiB"),
    "empty IDX": ("input", written(idx(0, 28, 28)), "holds no images"),
}


@pytest.mark.parametrize("case", PICTURES)
def test_picture_is_refused(case):
    name, create, reason = PICTURES[case]
    create(name)
    layout = Layout(_IMAGE_SHAPES["mnist-2nn"])
    np.savez("model.npz", **layout.named_views(np.zeros(layout.elements, np.float32)))
    assert_refused(capped_greedw("predict", "--model", "model.npz", name), name, reason)


CHECKPOINTS = {
    "large manifest": ("manifest.json", sparse, "the limit is 32 MiB"),
    "nested manifest": ("manifest.json", written(b'{"a":' + b"[" * 10**6), "cannot be read"),
    "pipe as manifest": ("manifest.json", os.mkfifo, "not a regular file"),
    "large state": ("state.safetensors", starting_with(b"", 10**12), "is damaged"),
    "pipe as state": ("state.safetensors", os.mkfifo, "not a regular file"),
    "device as state": ("state.safetensors", device, "not a regular file"),
}


@pytest.mark.parametrize("case", CHECKPOINTS)
def test_checkpoint_is_refused(case, tmp_path):
    name, create, reason = CHECKPOINTS[case]
    state_dir = unpack(Path(__file__).parents[1] / "stored" / "0.8.0.tar.xz", tmp_path) / "attic"
    kept, *others = sorted(state_dir.glob("checkpoints/*/*/"))
    for other in others:
        shutil.rmtree(other)
    (kept / name).unlink()
    create(kept / name)
    done = capped_greedw("export", "--state-dir", state_dir, kept.parent.name, "-o", "model.npz")
    assert_refused(done, name, reason)


@pytest.mark.parametrize(
    ("header", "length", "reason"),
    [
        (b"{}", 2**60, "the limit is 100 MB"),
        (b'{"a":' + b"[" * 10**6, None, "cannot be read"),
        (b'{"a":{"dtype":"U8","shape":[' + b"9," * 10**6 + b"9]}}", None, "length <= 64"),
    ],
    ids=["length", "nesting", "axes"],
)
def test_state_with_a_false_header_is_refused(header, length, reason):
    Path("state").write_bytes(struct.pack("<Q", length or len(header)) + header)
    with pytest.raises(CheckpointError, match=reason):
        Snapshot(os.open("state", os.O_RDONLY))

"""The tutorial's first three commands, from three bare machines to a Trainer script on all of them.

The test takes minutes and 5 GB of disk, so pytest collects it only by name, as root and with
PyTorch, transformers and accelerate installed::

    pytest -s tests/shell/three_commands.py
"""

import contextlib
import os
import random
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement

from greedw_daemon.system.cpu_group import CpuGroup
from tests.support.ssh_hosts import ROOT, Machine, ssh_machines, tutorial_commands

NAMES: Final = ("attic", "desk", "shed")
STEP_S: Final = 900.0

SCRIPT: Final = """
from pathlib import Path

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments


def load(split):
    return [
        {"input_ids": torch.tensor(list(line.encode())), "labels": int(file.stem == "positive")}
        for file in sorted(Path("data", split).glob("*.txt"))
        for line in file.read_text().splitlines()
    ]


def accuracy(result):
    return {"accuracy": (result.predictions.argmax(-1) == result.label_ids).mean()}


torch.manual_seed(0)
sizes = {"hidden_size": 64, "intermediate_size": 256, "num_attention_heads": 2}
trainer = Trainer(
    BertForSequenceClassification(BertConfig(vocab_size=128, num_hidden_layers=2, **sizes)),
    TrainingArguments(
        "out",
        num_train_epochs=4,
        per_device_train_batch_size=96,
        learning_rate=2e-3,
        logging_steps=10,
        disable_tqdm=True,
    ),
    train_dataset=load("train"),
    eval_dataset=load("test"),
    compute_metrics=accuracy,
)
trainer.train()
print("accuracy:", trainer.evaluate()["eval_accuracy"])
trainer.save_model("model")
"""


def download_wheels(directory: Path) -> None:
    """Download the installed versions, which selects the installed build of PyTorch if possible."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    names = [Requirement(one).name for one in project["dependencies"]]
    pins = [
        f"{name}=={metadata.version(name).partition('+')[0]}"
        for name in (*names, "torch", "transformers", "accelerate")
    ]
    command = [sys.executable, "-m", "pip", "download", "-qq", "-d", directory, "setuptools", *pins]
    subprocess.run(command, check=True, timeout=STEP_S)
    directory.chmod(0o755)


def write_project(machine: Machine) -> None:
    """Write greedw's source, the script and its data into a machine's home directory."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "tests")
    shutil.copytree(ROOT, machine.files / "greedw-p2p", symlinks=True, ignore=ignored)
    project, generator = machine.files / "project", random.Random(0)  # noqa: S311
    for split, count in (("train", 480), ("test", 50)):
        (project / "data" / split).mkdir(parents=True)
        for label, word in (("positive", "good"), ("negative", "poor")):
            words = [word, "film", "plot", "cast", "very"]
            lines = (" ".join(generator.choices(words, k=24)) for _ in range(count))
            (project / "data" / split / f"{label}.txt").write_text("\n".join(lines))
    (project / "train.py").write_text(SCRIPT)
    subprocess.run(["chown", "-R", str(machine.user_id), machine.files], check=True)


@pytest.fixture
def groups() -> Iterator[dict[str, CpuGroup]]:
    """Yield a cgroup per machine. With shared CPUs, more machines would not train faster."""
    groups = {name: CpuGroup(f"greedw-{os.getpid()}-{name}") for name in NAMES}
    with contextlib.ExitStack() as stack:
        for group in groups.values():
            group.create()
            stack.callback(group.remove)
        yield groups


@pytest.mark.timeout(4 * STEP_S)
def test_script_trains_on_three_bare_machines(tmp_path: Path, groups: dict[str, CpuGroup]) -> None:
    # desk and shed are like Debian without the package python3-venv.
    missing = {"attic": [], "desk": ["ensurepip"], "shed": ["ensurepip"]}
    machines = [
        Machine(name, missing_modules=missing[name], prefix=group.command_prefix())
        for name, group in groups.items()
    ]
    attic, activate = machines[0], ". ~/venv/bin/activate"
    download_wheels(tmp_path / "wheels")
    with ssh_machines(tmp_path, machines, tmp_path / "wheels"):
        write_project(attic)
        shown = ""
        for name, line in tutorial_commands()[:3]:
            assert name == attic.name
            if line.startswith("greedw run"):
                for group in groups.values():
                    group.limit(min(1.0, len(os.sched_getaffinity(0)) / len(groups)))
            typed = f"cd project; {activate}; {line}" if shown else line
            started_s = time.monotonic()
            code, shown = attic.type(typed, {"[y/N]": "y\n"}, timeout_s=STEP_S)
            sys.stdout.write(f"{name}$ {line}\n{shown}[{time.monotonic() - started_s:.0f} s]\n")
            assert code == 0
        assert float(re.findall(r"^accuracy: (\S+)", shown, re.MULTILINE)[0]) > 0.9
        assert (attic.files / "project" / "model" / "model.safetensors").exists()
        audit = attic.output(f"{activate}; greedw jobs audit")
        sys.stdout.write(audit)
        assert set(re.findall(r"(\w+): [1-9][\d,]* \w+ \(", audit)) == set(NAMES)
    for name in (*NAMES, "wheels"):
        shutil.rmtree(tmp_path / name)

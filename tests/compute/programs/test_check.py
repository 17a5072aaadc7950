import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.compute.programs.sources import LINE

from .conftest import MakeProgram, RunCommand, StartCommand

READS = LINE.replace("def data():", "def data():\n    print('hello', open('table.tsv').read())")


@pytest.mark.slow
def test_check_reports_training_requirements_without_a_cluster(
    make_program: MakeProgram, run_greedw: RunCommand
) -> None:
    path = make_program("import helps\n" + READS, {"helps.py": "", "table.tsv": "1"})
    done = run_greedw("check", path, "--json", "--batch", 8, "--with", path.parent / "table.tsv")
    assert done.returncode == 0, done.stderr
    assert "hello 1" in done.stderr
    answer = json.loads(done.stdout)
    assert answer.pop("memory_bytes") > 10_000_000
    assert answer.pop("batch_ms") > 0
    notes = answer.pop("notes")
    assert [note.partition("==")[0] for note in notes] == ["every machine needs numpy"]
    assert len(bytes.fromhex(answer.pop("digest"))) == 16
    assert answer == {
        "schema": 1,
        "kind": "program",
        "parameters": 4,
        "samples": 22,
        "held_out": 8,
        "round_bytes": 192,
        "files": ["train_it.py", "helps.py", "table.tsv"],
    }


@pytest.mark.slow
def test_check_prints_readable_summary_and_lists_extra_files(
    make_program: MakeProgram, run_greedw: RunCommand
) -> None:
    path = make_program(READS, {"table.tsv": "1"})
    done = run_greedw("check", path, "--with", path.parent / "table.tsv")
    assert done.returncode == 0, done.stderr
    assert "4 parameters, 192 B to send per round; 22 samples, 8 held out" in done.stdout
    assert "sent to the other machines: train_it.py, table.tsv" in done.stdout
    assert "copy" not in done.stdout


@pytest.mark.slow
def test_check_finds_the_files_that_a_program_reads_and_prints_its_output_once(
    make_program: MakeProgram, run_greedw: RunCommand
) -> None:
    source = (
        READS + "open('log.txt', 'w').write(open('.env').read() if os.path.exists('.env') else '')"
    )
    files = {"table.tsv": "1" + " " * 2_000_000, "unused.tsv": "2", ".env": "KEY=1"}
    program = make_program("import os\n" + source, files)
    done = run_greedw("check", program, "--json")
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("hello 1") == 1
    answer = json.loads(done.stdout)
    assert answer["files"] == ["train_it.py", "table.tsv"]
    assert (
        f"credentials are not sent: .env. To send one to all machines: --with {program.parent}/.env"
        in answer["notes"][0]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "code", "message"),
    [
        ("raise ValueError('not today')", 6, "train_it.py failed: ValueError: not today"),
        ("import os\nos.kill(os.getpid(), 9)", 1, "the program's process died: signal 9"),
    ],
)
def test_failing_program_ends_check_with_error_and_no_traceback(
    make_program: MakeProgram, run_greedw: RunCommand, source: str, code: int, message: str
) -> None:
    done = run_greedw("check", make_program(f"{LINE}\n{source}"))
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_an_interrupted_check_leaves_no_process_behind(
    make_program: MakeProgram, start_greedw: StartCommand
) -> None:
    source = LINE + "import os, time\nprint(os.getpid(), flush=True)\ntime.sleep(60)"
    with start_greedw("check", make_program(source), stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        own = Path("/proc", process.stderr.readline().strip())
        assert own.exists()
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 130
        assert process.stderr.read() == ""
    assert not own.exists()


@pytest.mark.slow
def test_check_uses_the_programs_own_optimizer(make_program, run_greedw):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    program = make_program(
        "import torch\n"
        "def data(): return [(torch.ones(2), torch.ones(1))] * 64, []\n"
        "def model(): return torch.nn.Linear(2, 1)\n"
        "def loss(model, batch): return (model(batch[0]) - batch[1]).square().mean()\n"
        "def optimizer(model, steps): return torch.optim.Adam(model.parameters())\n"
    )

    done = run_greedw("check", program)
    refused = run_greedw("check", program, "--optimizer", "sgd")

    assert done.returncode == 0, done.stderr
    assert "defines optimizer(), which replaces --optimizer" in refused.stderr

"""A repeated set-up, on a member or in a restart, leaves the user's files as they are."""

import os
import subprocess
import sys
import textwrap
import time
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_p2p import record
from greedw_p2p.compute.shipping.bundle import Bundle, pack, write
from greedw_p2p.compute.shipping.file_layout import LAYOUT_FILE, FileLayout, encoded
from tests.support.landlock import HIDE_LANDLOCK, needs_landlock

MEMBER = """
from pathlib import Path
from greedw_daemon.worker.process.script_isolation import isolate_script
isolate_script(Path.cwd())
"""
RESTART = """
from pathlib import Path
from greedw_cli.scripts.submitted_files import keep_earlier_files, release_earlier_files
keep_earlier_files(Path.cwd() / "execution")
"""
RANDOM_CHANGES = """
import os, random, shutil, sys
from pathlib import Path

def read(path):
    return os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_text()

def append(path, _):
    with open(path, "a") as file:
        file.write("+")

def unlink_in(path, _):
    descriptor = os.open(path.parent, os.O_RDONLY)
    os.unlink(path.name, dir_fd=descriptor)

changes = [
    lambda a, b: a.write_text(b.name), append, unlink_in, os.rename, shutil.move, shutil.copy2,
    lambda a, b: os.path.lexists(a) or a.mkdir(),
    lambda a, b: a.mkdir(parents=True, exist_ok=True),
    lambda a, b: a.rmdir(), lambda a, b: shutil.rmtree(a), lambda a, b: a.touch(),
    lambda a, b: os.truncate(a, 1), lambda a, b: a.is_symlink() or a.symlink_to(b.name),
    lambda a, b: a.read_text(),
]
for root in sorted(Path(sys.argv[1]).iterdir()):
    rng = random.Random(root.name)
    for _ in range(25):
        paths = [root.joinpath(*rng.choices("abc", k=rng.randint(1, 2))) for _ in range(2)]
        try:
            print(root.name, number := rng.randrange(len(changes)), end=" ")
            changes[number](*paths)
        except OSError:
            print("fails", end=" ")
        found = [Path(top, n) for top, *names in os.walk(root) for n in sum(names, [])]
        print([(str(path.relative_to(root)), read(path)) for path in sorted(found)])
"""


def contents(directory):
    files = (path for path in directory.rglob("*"))
    return {str(p.relative_to(directory)): p.is_dir() or p.read_bytes() for p in files}


@pytest.fixture
def out(tmp_path):
    """Return a directory with the earlier outputs of a script."""
    (directory := tmp_path / "results" / "old").mkdir(parents=True)
    for name in ("log.txt", "model.pt", "old/epoch-1.pt"):
        (directory.parent / name).write_text("earlier\n")
    time.sleep(0.02)  # a file's timestamp can lag by a clock tick
    return directory.parent


@pytest.fixture
def run(tmp_path):
    """Return a function that runs code in a program's directory, and returns its output."""
    directory, bundle = tmp_path / "state/programs/1/files", Bundle("a.py", {"a.py": b""})
    write(bundle, directory)
    directory.with_name("packed").write_bytes(pack(bundle))

    def run_code(start, code, *arguments):
        (script := tmp_path / "script.py").write_text(start + textwrap.dedent(code))
        command = [sys.executable, script, *arguments]
        result = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr
        return result

    return run_code


@pytest.mark.slow
@pytest.mark.parametrize("start", [MEMBER, RESTART], ids=["member", "restart"])
def test_random_changes_look_real_and_lose_nothing(run, tmp_path, start):
    for top in ("real", "protected"):
        for seed in range(15):
            for name in ("a/a", "a/b/c", "b"):
                (path := tmp_path / top / str(seed) / name).parent.mkdir(
                    parents=True, exist_ok=True
                )
                path.write_text(name)
    before = contents(tmp_path / "protected")

    expected = run("", RANDOM_CHANGES, tmp_path / "real").stdout
    found = run(start, RANDOM_CHANGES, tmp_path / "protected").stdout

    for line, expected_line in zip(found.splitlines(), expected.splitlines(), strict=True):
        assert line == expected_line
    if start == MEMBER:
        assert contents(tmp_path / "protected") == before
    for name, content in before.items():
        assert content is True or (tmp_path / "protected" / name).read_bytes().startswith(content)


@pytest.mark.slow
def test_member_reads_back_what_libraries_and_commands_write(run, out):
    pytest.importorskip("safetensors.torch", reason="safetensors is not installed")
    before = contents(out.parent / "results")
    code = """
        import logging, os, sqlite3, subprocess, sys, tempfile
        import numpy, safetensors.torch, torch
        out, ones = Path(sys.argv[1]), torch.ones(2)
        out.mkdir()  # the user's process has done the same
        os.symlink(out, "link")
        logging.basicConfig(filename="link/log.txt", filemode="w", format="%(message)s")
        logging.error("new")
        assert (out / "log.txt").read_text() == "new\\n"
        torch.save(ones, out / "model.pt")
        assert torch.load(out / "model.pt", mmap=True).sum() == 2
        torch.jit._script.script(torch.nn.ReLU()).save(str(out / "jit.pt"))
        if torch.__version__ < (2, 16):  # later releases load no TorchScript
            torch.jit.load(out / "jit.pt")
        numpy.save(out / "a.npy", ones)
        assert numpy.load(out / "a.npy", mmap_mode="r").sum() == 2
        safetensors.torch.save_file({"a": ones}, out / "a.safetensors")
        assert safetensors.torch.load_file(out / "a.safetensors")["a"].sum() == 2
        sqlite3.connect(out / "a.db").execute("create table a (b)")
        (out / "generated.py").write_text("")
        sys.path.append(str(out))
        import generated
        subprocess.run(["mv", out / "old", out / "older"], check=True)
        assert os.listdir(out / "older") == ["epoch-1.pt"]
        assert not os.system(f"rm -rf {out}/*.pt 2>/dev/null") and not list(out.glob("*.pt"))
        assert not os.system(f"rm -r '{out}' && mkdir -p {out}/new && echo 1 > {out}/log.txt")
        subprocess.run(["cp", "a.py", out], check=True)
        assert sorted(os.listdir(out)) == ["a.py", "log.txt", "new"]
        assert subprocess.check_output(["cat", out / "log.txt"]) == b"1\\n"
        print(tempfile.mkdtemp())
    """

    temporary = Path(run(MEMBER, code, out).stdout.strip())

    assert contents(out) == before
    deadline = time.monotonic() + 60
    while temporary.parent.exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
def test_member_reads_and_writes_native_data_sets_without_changing_them(run, out):
    create = """
        import sys, lmdb, pyarrow as pa, pyarrow.dataset as ds, pyarrow.parquet as pq, torch
        from pathlib import Path
        out, table = Path(sys.argv[1]), pa.table({"a": [1, 2], "part": [0, 1]})

        def put(path, key, **options):
            with lmdb.open(str(path), **options) as store, store.begin(write=True) as writer:
                writer.put(key, b"")

        def keys(path, **options):
            with lmdb.Environment(str(path), readonly=True, **options) as store:
                assert isinstance(store, lmdb.Environment)
                return [key for key, _ in store.begin().cursor()]
    """
    earlier = """
        ds.write_dataset(table, out / "set", format="parquet", partitioning=["part"])
        put(out / "store", b"old"), put(out / "file.mdb", b"old", subdir=False)
    """
    code = """
        assert keys(out / "store") == keys(out / "file.mdb", subdir=False) == [b"old"]
        put(out / "store", b"new"), put(out / "new", b"new")
        assert keys(out / "store") == [b"new", b"old"] and keys(out / "new") == [b"new"]
        pq.write_table(table.drop(["part"]), out / "set/0/more.parquet")
        (out / "set/1/part-0.parquet").unlink()
        assert ds.dataset(out / "set").count_rows() == len(pq.read_table(out / "set")) == 3
        pq.write_to_dataset(table, out / "written", ["part"])
        assert pq.ParquetDataset(out / "written").read()["part"].to_pylist() == [0, 1]
        assert ds.dataset(list((out / "written").glob("*/*"))).count_rows() == 2
        torch.from_file(str(out / "model.pt"), shared=True, size=1, dtype=torch.uint8)[0] = 7
        assert torch.from_file(str(out / "model.pt"), size=1, dtype=torch.uint8)[0] == 7
    """
    run("", create + earlier, out)
    before = contents(out)

    run(MEMBER, create + code, out)

    assert contents(out) == before


@pytest.mark.slow_variants
@pytest.mark.parametrize("start", [MEMBER, RESTART], ids=["member", "restart"])
def test_temporary_files_and_a_scripts_own_opener_work(run, out, start):
    code = """
        import os, sys, tempfile
        for directory in None, sys.argv[1]:
            tempfile.TemporaryFile(dir=directory).close()
            with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as file:
                file.write(b"text")
                for opener in None, os.open:
                    print(open(file=file.name, opener=opener).read())
    """

    assert run(start, code, out).stdout == "text\n" * 4


def test_traceback_of_a_file_error_ends_in_the_script(run):
    code = """
        import traceback
        try:
            open("missing")
        except FileNotFoundError as error:
            print(*(frame.line for frame in traceback.extract_tb(error.__traceback__)))
    """

    assert run(MEMBER, code).stdout == 'open("missing")\n'


@needs_landlock
def test_kernel_denies_a_members_other_writes(run, out):
    before = contents(out)

    code = "import os, sys; os.system(f'cd {sys.argv[1]}; : > log.txt'); "
    run(MEMBER, code + "os.system(f'find {sys.argv[1]} -delete')", out)

    assert contents(out) == before


@pytest.mark.slow
@pytest.mark.parametrize("is_visible", [True, False])
def test_member_without_landlock_refuses_a_project_that_it_sees(run, out, tmp_path, is_visible):
    if is_visible:  # the refusal reads whether the job has --ignore-checks
        pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    project = {str(out if is_visible else tmp_path / "elsewhere"): os.curdir}
    layout = FileLayout(encoded(project), spellings=encoded(project))
    (tmp_path / "state/programs/1/files" / LAYOUT_FILE).write_bytes(record.pack(layout))
    before = contents(out)
    code = f"""
        import os, sys
        from greedw_p2p.compute.program_errors import AdmissionError
        try:
            exec({MEMBER!r})
            os.system(f"cd {{sys.argv[1]}} && : > log.txt")
            print("admitted")
        except AdmissionError as error:
            print(error)
    """

    answer = run(HIDE_LANDLOCK, code, *project).stdout

    assert ("has no Landlock" if is_visible else "admitted") in answer
    assert contents(out) == before


@pytest.mark.slow
def test_next_worker_starts_without_the_outputs_of_the_last(run):
    code = "import os; print(os.listdir()); os.mkdir('logs'); open('notes.txt', 'x').close()"

    assert [run(MEMBER, code).stdout for _ in range(2)] == ["['a.py']\n"] * 2


@pytest.mark.slow
def test_pools_end_share_the_view_and_leave_no_process(run, out):
    code = """
        import multiprocessing, os, signal, sys, time
        from concurrent.futures import ProcessPoolExecutor
        from pathlib import Path
        from greedw_daemon.worker.process import child_processes
        from greedw_daemon.worker.process import script_isolation

        def extend(path):
            path.write_text(path.read_text() + "+")

        if __name__ == "__main__":
            os.setsid()
            child_processes.ignore_stop_signals()
            script_isolation.isolate_script(Path.cwd())
            log = Path(sys.argv[1], "log.txt")
            with child_processes.stoppable_children():
                os.kill(os.getpid(), signal.SIGTERM)
                for context in map(multiprocessing.get_context, ["fork"] * 5 + ["spawn"]):
                    with context.Pool(2) as pool:
                        pool.apply(extend, [log])
                        pool.apply_async(time.sleep, [100])
                with ProcessPoolExecutor(1) as executor, multiprocessing.Manager():
                    executor.submit(extend, log).result()
                multiprocessing.Process(target=time.sleep, args=[100]).start()
            print(log.read_text(), flush=True)
            os._exit(0)
    """

    # The output ends only when all children have closed it.
    assert run("", code, out).stdout == "earlier\n+++++++\n"
    assert (out / "log.txt").read_text() == "earlier\n"


@pytest.mark.slow
def test_restart_keeps_earlier_files_and_continues_its_log(run, out):
    code = """
        import os, shutil, sys
        out = Path(sys.argv[1])
        os.system(f"rm -r {out}/old")
        shutil.rmtree(out)
        os.makedirs(out / "new")
        log, events = open(out / "log.txt", "w"), open(out / "new/events", "w")
        print("header", file=log, flush=True)
        release_earlier_files(Path.cwd() / "execution")
        for file in (log, events):
            print("later", file=file, flush=True)
        os.remove(out / "model.pt")
    """

    result = run(RESTART, code, out)

    assert contents(out) == {
        "log.txt": b"earlier\nlater\n",
        "new": True,
        "new/events": b"later\n",
        "old": True,
        "old/epoch-1.pt": b"earlier\n",
    }
    assert os.fspath(out / "old/epoch-1.pt") in result.stderr


def test_restart_keeps_earlier_files_while_it_reads_a_submitted_one(run, out):
    code = """
        import sys
        from greedw_cli.scripts.submitted_files import SubmittedFiles
        out = Path(sys.argv[1]).resolve()
        SubmittedFiles({str(out / "log.txt"): b"submitted"}).install()
        with open(out / "model.pt", "w") as file:
            file.write("new")
        print((out / "log.txt").read_text(), (out / "model.pt").read_text())
    """
    before = contents(out)

    assert run(RESTART, code, out).stdout == "submitted new\n"
    assert contents(out) == before


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The `srun` command is available")
def test_members_trainer_keeps_its_paths_and_reaches_no_service(tmp_path):
    lightning = pytest.importorskip("lightning.pytorch", reason="pip install lightning")
    from greedw_p2p.scripts.frameworks.member_outputs import silence_lightning  # noqa: PLC0415

    class Service(lightning.loggers.Logger):
        name = version = "run"
        experiment = property(pytest.fail)
        log_metrics = log_hyperparams = pytest.fail

    loggers = [lightning.loggers.CSVLogger(tmp_path), Service()]
    trainer = lightning.Trainer(accelerator="cpu", logger=loggers)
    expected = trainer.log_dir, trainer.logger.log_dir, trainer.checkpoint_callback

    silence_lightning(trainer, lightning)

    assert (trainer.log_dir, trainer.logger.log_dir, trainer.checkpoint_callback) == expected
    service = trainer.loggers[1]
    assert isinstance(service, Service)
    service.log_metrics({"loss": 1.0})
    service.experiment.log_artifact("model.txt")


@pytest.mark.slow
def test_cuda_module_is_loaded_before_the_limits_apply(run, out, tmp_path, monkeypatch):
    (tool := tmp_path / "nvidia-modprobe").write_text(f'#!/bin/sh\necho "$@" >> {out}/uvm')
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    driver = (
        "from pathlib import PosixPath; from greedw_daemon.system import nvidia\n"
        f"nvidia._MODULE, nvidia._UVM_FILES = {out!r}, [{out / 'uvm'!r}]"
    )

    for _ in range(2):
        run(driver + MEMBER, "")

    assert (out / "uvm").read_text() == "-u -c0\n"


@pytest.mark.slow
def test_large_memory_map_is_not_copied_and_loses_no_write(run, out):
    code = """
        import os, pickle, sys, numpy as np, pytest
        from greedw_p2p.compute.interception import memory_maps
        os.chdir(sys.argv[1])

        def check_write(name, **options):
            writer, reader = np.memmap(name, **options), np.memmap(name)
            writer[0] = ord("E")
            assert bytes(reader) == Path(name).read_bytes() == b"Earlier\\n"

        check_write("log.txt")
        memory_maps.COPIED_BYTES_MAX = 4
        check_write("old/epoch-1.pt", mode="r+")

        data = np.memmap("model.pt", np.uint8)
        assert bytes(pickle.loads(pickle.dumps(data))) == b"earlier\\n"
        data.copy()[0] = 1
        for write in (
            "data[2:][0] = 1", "data += 1", "np.asarray(data).fill(1)", "open('model.pt', 'r+')",
            "np.memmap('model.pt', mode='r+')", "os.rename('model.pt', 'moved')",
        ):
            with pytest.raises((ValueError, OSError), match="read-only"):
                exec(write)
        print(os.stat("model.pt").st_ino)
    """
    before = contents(out)

    assert int(run(MEMBER, code, out).stdout) == (out / "model.pt").stat().st_ino
    assert contents(out) == before


@pytest.mark.slow
def test_private_copy_respects_the_disk_limit(run, out, tmp_path):
    (out / "data").write_bytes(bytes(2**17))
    (tmp_path / "state/disk-limit").write_text(str(2**60))
    code = """
        import sys
        try:
            open(sys.argv[1], "r+")
        except OSError as error:
            print(error, len(open(sys.argv[1]).read()))
    """

    output = run(MEMBER, code, out / "data").stdout

    assert output.endswith(f"unless it is opened read-only: '{out / 'data'}' {2**17}\n")

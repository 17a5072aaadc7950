"""The shared disk of ranks: real commands, mirrors and server, around a stand-in for the daemons.

The ranks above 0 run in mount namespaces in which the user's files do not exist.
"""

import errno
import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil
import pytest

from greedw_cli.scripts.rank_files import records
from greedw_cli.scripts.rank_files.transfers import Content, Origin
from greedw_cli.scripts.supervisor.file_server.server import OriginServer
from greedw_cli.scripts.supervisor.rank_program import (
    credentials_note,
)
from greedw_p2p.compute.shipping.file_layout import FileLayout
from greedw_p2p.disk_limit import publish_limit
from greedw_p2p.record import unpack
from tests.support.ranks.shared_disk import HIDING, failure_text, packed, write
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user

READING = """
    import numpy as np
    for out in ("out", sys.argv[1], {unnamed!r}):
        barrier(os.path.exists(out))
        if rank == 0:
            os.makedirs(out + "/empty")
        for step in range(10):
            if rank == 0:
                write(out + "/best.pt", str(step))
                os.mkdir(out + "/partial")
                write(out + "/partial/model", str(step))
                shutil.rmtree(out + "/last", ignore_errors=True)
                os.rename(out + "/partial", out + "/last")
                write(f"{{out}}/{{step}}", "")
                Path(f"{{out}}/{{step - 3}}").unlink(missing_ok=True)
            barrier()
            assert read(out + "/best.pt") == read(out + "/last/model") == str(step)
            barrier([list(os.walk(out)), [p.stat().st_mtime_ns for p in Path(out).iterdir()]])

    assert read("data/sent.txt") == "old"
    barrier()
    if rank == 0:
        os.system("printf new > data/sent.txt; rm data/gone.txt; echo X = 1 > generated.py")
        mapped = np.memmap("out/mapped", "u1", "w+", shape=3_000_000)
        os.symlink("best.pt", "out/link")
        write("out/for_cat", "text")
    barrier()
    before = traffic()[1]
    assert os.path.getsize("out/mapped") == 3_000_000 and traffic()[1] - before < 100_000
    assert subprocess.check_output(["cat", "out/for_cat"]) == b"text"
    assert read("data/sent.txt") == "new" and not os.path.exists("data/gone.txt")
    assert __import__("generated").X == 1
    for step in range(3):
        barrier()
        if rank == 0:
            mapped[-1] = step
            write("out/best.pt", str(step))
        barrier()
        assert np.memmap("out/mapped", mode="r")[-1] == step == int(read("out/link"))

    # Without a collective, each rank waits for the other's file.
    write(f"out/done{{rank}}", "")
    while not os.path.exists(f"out/done{{1 - rank}}"):
        time.sleep(0.05)
"""


@pytest.mark.boundary(cases=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_hidden", [True, False], ids=["other machine", "same machine"])
def test_other_ranks_read_what_rank_0_has_saved(run, user, is_hidden):
    write("data/sent.txt", "old")
    write("data/gone.txt")
    source = READING.format(unnamed=str(user / "unnamed/out"))
    source += f"    assert __import__('posix').access({os.getcwd()!r}, 0) != (rank and {is_hidden})"
    result = run(source, "train.py", str(user / "named"), **{} if is_hidden else {"prefix": ()})
    assert result.notes == result.messages == []


WRITING = """
    os.makedirs("out", exist_ok=True)
    log = open("out/log", "w", buffering=1) if rank == 0 else None
    barrier()
    log = log or open("out/log", "a", buffering=1)
    for step in range(3):
        print(rank, file=log)
        write(f"out/partial{rank}", f"{sys.argv[1]} {step} {rank}" * 30_000)
        os.replace(f"out/partial{rank}", f"out/shard{rank}")
        os.system(f"mkdir -p out/{rank}/a; printf {step} > out/{rank}/a/native")
        write("out/equal", str(step))
        barrier()
        for other in range(3):
            assert read(f"out/shard{other}") == f"{sys.argv[1]} {step} {other}" * 30_000
            assert read(f"out/{other}/a/native") == str(step)
        barrier(glob.glob("out/**", recursive=True))
    shutil.rmtree(f"out/{rank}")
    if rank == 1:
        write("notes.txt", sys.argv[1])
        with open("data/large", "r+") as file:
            file.write("changed")
        os.system("echo > data/long")
    barrier()
    assert read("notes.txt") == sys.argv[1] and read("data/large")[:8] == "changedx"
    barrier(os.listdir("out"))
    if rank == 1:
        shutil.rmtree("old")
        assert not os.path.exists("old")
    write(f"out/last{rank}", "")
    if rank == 2:
        time.sleep(0.5)
        os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_outputs_are_collected_without_losing_a_file_also_in_a_second_run(run):
    originals = {"notes.txt": "mine", "old/model.pt": "kept", "data/large": "x" * 2_000_000}
    originals["data/long"] = "y" * 2_000_000
    for name, content in originals.items():
        write(name, content)
    for word in ("first", "again"):
        result = run(WRITING, "train.py", word, ranks=3, statuses=[0, 0, -signal.SIGKILL])
        kept = {name: name if name.startswith("old") else f"{name}.old" for name in originals}
        assert {name: Path(kept[name]).read_text() for name in originals} == originals
        own = {f"{name}{rank}" for name in ("shard", "last") for rank in range(3)}
        assert set(os.listdir("out")) == {*own, "equal", "log", "log.rank1", "log.rank2"}
        assert Path("out/shard2").read_text().startswith(f"{word} 2 2")
        assert Path("notes.txt").read_text() == word
        assert Path("data/large").read_text().startswith("changedx")
        assert Path("out/log").read_text() == "0\n" * 3
        assert Path("out/log.rank2").read_text().endswith("2\n" * 3)
        copies, *backups, removals = result.notes
        assert ("log.rank1" in copies, result.problem) == (True, "")
        assert ["large.old" in note for note in backups] == [True] * (word == "first")
        assert "old/model.pt" in removals


@pytest.mark.slow
def test_sent_samples_and_idle_steps_need_no_round_trips(run, user):
    for number in range(200):
        write(f"data/{number}/sample", str(number))
    for number in range(1200):
        write(user / f"more/{number:060}", "1")
    write(".gitignore", "data")
    source = """
        import multiprocessing
        paths = glob.glob("data/*/*") + glob.glob(sys.argv[1] + "/*")
        barrier(paths)
        started, before = time.monotonic(), traffic()[0]
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert sum(map(int, pool.map(read, paths))) == sum(range(200)) + 1200
        for _ in range(100):
            barrier()
        assert traffic()[0] - before <= 3 + time.monotonic() - started
    """
    run(source, "train.py", str(user / "more"))


@pytest.mark.slow
def test_refused_paths_give_errors_with_a_remedy(run, user):
    for name in (".env", "secrets.json", ".sent/file", user / "other/file", user / "added/file"):
        write(name, "private")
    source = f"""
        if rank == 0:
            read(".env"), read("secrets.json")
        barrier(os.listdir())
        assert read(".sent/file") == "private"
        if rank:
            assert "--with" in error_of(read, ".env") and "--with" in error_of(read, "secrets.json")
            assert read("{user}/added/file") == "private"
            assert "ranks share only" in error_of(read, "{user}/other/file")
            assert "ranks share only" in error_of(read, "{user}/other/second")
            assert "ranks share only" in error_of(write, "../new", "")
            write(".envrc", "text")
        barrier()
    """
    refusal, notice = run(source, extra=(b".sent", bytes(user / "added"))).messages
    assert failure_text(refusal).startswith(f"rank 1 cannot read {user}/other/file: ranks share")
    assert ".envrc" in notice.text
    assert not os.path.exists(".envrc")


@pytest.mark.slow
def test_shell_script_starts_modules_and_console_scripts(run, user, monkeypatch):
    write(user / "library/own/__init__.py")
    write(user / "library/own/__main__.py", "import train")
    write(user / "bin/tool", "#!/usr/bin/env python\nimport own.__main__")
    write(
        "go.sh",
        f"#!/bin/sh -e\ncd {user}/project\npython -m own a\nPYTHONPATH=$PYTHONPATH:. tool b\n"
        "[ $RANK = 0 ] || echo >> large",
    )
    write("large", "x" * 2_000_000)
    for program in ("go.sh", user / "bin/tool"):
        os.chmod(program, 0o700)
    monkeypatch.setenv("PYTHONPATH", str(user / "library"))
    monkeypatch.setenv("PATH", f"{user}/bin:{Path(sys.executable).parent}:{os.defpath}")
    source = "write(f'{sys.argv[1]}{rank}', os.environ.get('GIVEN', '')); barrier()"
    run(source, "./go.sh", variables=(b"GIVEN=value",))
    assert Path("a1").read_text() == Path("b1").read_text() == "value"


@pytest.mark.slow
def test_launcher_in_a_shell_script_gives_all_ranks_the_users_settings(
    run, user, tmp_path, monkeypatch
):
    for home, precision in (user, "bf16"), (tmp_path, "fp16"):
        write(home / "accelerate/default_config.yaml", f"mixed_precision: {precision}")
    write(user / "bin/accelerate", f"#!{sys.executable}\nraise SystemExit('not replaced')")
    os.chmod(user / "bin/accelerate", 0o700)
    write("config.yaml", "decay: ${oc.env:DECAY}")
    write(
        "go.sh",
        "export PYTHONPATH=$PWD CUDA_VISIBLE_DEVICES=2,3 WORLD_SIZE=4\n"
        "accelerate launch --num_cpu_threads_per_process 8 train.py ${RATE:-default}",
    )
    shared = {"RATE": "3", "DECAY": "4", "WARM_UP": "5", "PL_GLOBAL_SEED": "6"}
    own = {"HF_HOME": str(user), "CUDA_VISIBLE_DEVICES": "0", "PATH": f"{user}/bin:{os.defpath}"}
    for name, value in (shared | own | {"UNREAD": "7", "HF_TOKEN": "hf_" + 30 * "x"}).items():
        monkeypatch.setenv(name, value)
    source = """
        names = "ACCELERATE_MIXED_PRECISION WORLD_SIZE DECAY PL_GLOBAL_SEED CUDA_VISIBLE_DEVICES"
        found = sys.argv[1], os.environ["WARM_UP"], *map(os.getenv, names.split())
        assert found == ("3", "5", "bf16", "2", "4", "6", str(rank)), found
        assert ("HF_TOKEN" in os.environ) == ("UN" + "".join("READ") in os.environ) == (rank == 0)
    """
    member = {"HF_HOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": "1"}
    run(source, "sh", "go.sh", member_variables=member)
    assert credentials_note(packed("sh", "go.sh")).startswith("only rank 0 gets HF_TOKEN from")


@pytest.mark.slow
def test_variables_of_the_command_do_not_move_a_members_rank_to_another_gpu(run):
    source = """
        found = list(map(os.getenv, ("GIVEN", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER")))
        assert not rank or found == ["1", "2", None], found
        barrier()
    """
    given = b"GIVEN=1", b"CUDA_VISIBLE_DEVICES=0", b"CUDA_DEVICE_ORDER=PCI_BUS_ID"
    run(source, variables=given, member_variables={"CUDA_VISIBLE_DEVICES": "2"})


@pytest.mark.slow
def test_slow_rank_0_and_the_others_find_the_same_checkpoint(run, user):
    write(user / "elsewhere/last.pt")
    write(user / "labels/1")
    source = f"""
        if rank:
            assert not os.path.exists("{user}/missing")  # uses up the time for optional waits
            write("ready", "")
        while not os.path.exists("ready"):
            time.sleep(0.05)
        time.sleep(0 if rank else 0.5)
        barrier(os.path.exists("{user}/elsewhere/last.pt"))
        assert not rank or not os.path.exists("{user}/labels/1")
    """
    (failure,) = run(source).messages
    assert failure_text(failure).startswith(f"rank 1 cannot read {user}/labels/1: ranks share")


@pytest.mark.slow
def test_ranks_replace_their_parts_of_a_checkpoint_from_torchrun(run):
    for rank in range(2):
        write(f"last/__{rank}_0.distcp", "old")
    source = """
        for step in range(2):
            barrier()
            write(f"last/__{rank}_0.distcp", f"new {step}")
    """
    (note,) = run(source).notes
    found = {path.name: path.read_text() for path in Path("last").iterdir()}
    assert found == {"__0_0.distcp": "new 1", "__1_0.distcp": "new 1", "__1_0.distcp.old": "old"}
    assert note.endswith("last/__1_0.distcp.old")


@pytest.mark.slow
def test_modules_and_data_beside_the_project_are_shared_once_rank_0_uses_them(run, user):
    write(user / "near/package/__init__.py")
    write(user / "near/package/part.py", "X = 1")
    write(user / "far/module.py", "Y = 2")
    write(user / "samples/b/1", "3")
    source = f"""
        time.sleep(0 if rank else 0.5)
        sys.path += ["../near", "{user}/far"]
        import module, package.part
        assert (package.part.X, module.Y) == (1, 2)
        assert list(map(read, glob.glob("{user}/samples/*/*"))) == ["3"]
    """
    run(source)


@pytest.mark.slow
def test_editable_package_is_sent(run, user, monkeypatch):
    write(user / "source/own/__init__.py", "X = 1")
    origin = {"url": f"file://{user}/source", "dir_info": {"editable": True}}
    write(user / "site-packages/own-1.dist-info/direct_url.json", json.dumps(origin))
    write(user / "site-packages/own-1.dist-info/METADATA", "Name: own\nVersion: 1")
    monkeypatch.syspath_prepend(user / "source")
    monkeypatch.syspath_prepend(user / "site-packages")
    source = """
        if rank:
            import own, importlib.metadata
            assert own.X == int(importlib.metadata.version("own")) == 1
    """
    run(source)


@pytest.mark.slow
def test_no_process_outlives_a_killed_daemon(run):
    source = """
        if rank:
            child = subprocess.Popen(["sleep", "100"], start_new_session=True)
            write("pids", f"{os.getppid()} {os.getpid()} {child.pid}")
            hook.before_collective()
            os.kill(int(os.environ["DAEMON"]), 9)
            child.wait()
    """
    run(source, prefix=["sh", "-c", 'DAEMON=$$ setsid "$@"; true', "-"], statuses=[0, -9])
    deadline = time.monotonic() + 20
    for pid in Path("pids").read_text().split():
        with suppress(psutil.NoSuchProcess):
            while psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline
                time.sleep(0.05)


@pytest.mark.slow
def test_member_refuses_a_missing_package_and_a_full_disk(run, user, monkeypatch):
    (failure,) = run("", free=2**60, statuses=[0, 1]).messages
    assert "free-disk" in failure.text
    site = user / "site-packages"
    for name, more in (
        ("outer", "Provides-Extra: x\nRequires-Dist: lazy; extra == 'x'"),
        ("lazy", ""),
    ):
        write(site / f"{name}.py")
        write(site / f"{name}-1.dist-info/METADATA", f"Name: {name}\nVersion: 1\n{more}")
        write(site / f"{name}-1.dist-info/top_level.txt", name)
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.syspath_prepend(site)
    (failure,) = run("import outer", statuses=[0, 1]).messages
    assert "no module named 'outer'" in failure.text
    assert "lazy==1 outer==1" in failure.hint


@pytest.mark.slow
def test_packing_omits_old_outputs_large_unrelated_files_and_secrets():
    write("train.py", "import helper; open('corpus.bin')")
    write("unused.yaml", "password: hunter2hunter2")
    for name in (
        "helper.py",
        "labels.csv",
        ".env",
        "out/ckpt.pt",
        "out/checkpoint-5/a",
        "start.pt",
    ):
        write(name, "1")
    for name in ("corpus.bin", "video.mp4"):
        write(name)
        os.truncate(name, 2**26)
    program = packed("train.py", "--out=out", "--init", "start.pt")
    assert set(program.files) == {"train.py", "helper.py", "labels.csv", "corpus.bin", "start.pt"}


@pytest.mark.slow
def test_end_of_a_computed_path_in_a_shell_script_is_not_shared(user):
    write(user / "other/file")
    write("go.sh", f'ls "${{A}}"{user}/other $(pwd){user}/other # {user}/other')
    assert packed("sh", "go.sh").layout.shared == (os.getcwdb(), os.path.abspath(b"go.sh"))


def test_server_validates_requests(user, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(user))
    private = [".git/config", "id_rsa", "venv/pyvenv.cfg", "../.ssh/config", "../letter"]
    for name in (*private, "public"):
        write(name, "text")
    os.symlink(user / ".ssh", "keys")
    os.symlink(user, "home")
    server = OriginServer(FileLayout(shared=(os.getcwdb(),), working=os.getcwdb()), tmp_path)
    origin = Origin(lambda payloads: [server.handle(1, one) for one in payloads])
    for path in map(os.path.abspath, (*private, "keys/config", "home/letter")):
        with pytest.raises(PermissionError):
            origin.download(path, tmp_path / "copy")
        with pytest.raises(PermissionError):
            origin.upload(path + "2", "public", Content(), None, 0, mtime_ns=0)
    listings = origin.listings(map(os.path.abspath, ("..", ".git", "keys", "../.ssh")))
    assert list(map(list, listings.values())) == [["project"], [], [], []]
    paths = b"public", os.getcwdb() + b"/../letter", b"/\0", b""
    for payload in (
        b"",
        b"\xc1",
        *(msgspec.msgpack.encode(records.ReadChunk(p, 0)) for p in paths),
    ):
        assert unpack(server.handle(1, payload), records.OriginReply).errno == errno.EINVAL
    origin.call(records.Remove(os.path.abspath(b"public"), 0))
    assert origin.call(records.ReadChunk(os.path.abspath(b"public"), 0)).data == b"text"
    publish_limit(tmp_path, 2**60)
    with pytest.raises(OSError, match="free-disk"):
        origin.upload(os.path.abspath("new"), "public", Content(), None, 0, mtime_ns=0)
    (note,) = server.finish()
    assert note.endswith(f"tried to remove {os.getcwd()}/public")


@pytest.mark.slow
def test_home_directory_is_shared_only_as_far_as_rank_0_uses_it(run, monkeypatch):
    monkeypatch.setenv("HOME", os.getcwd())
    write("input.txt", "1")
    write("letter.txt", "private")
    source = """
        import tempfile
        assert read("input.txt") == "1"
        with tempfile.TemporaryDirectory() as directory:
            tempfile.NamedTemporaryFile(dir=directory).close()
            write(directory + "/file", str(rank))
            os.makedirs(f"out/{rank}")
            shutil.move(directory + "/file", f"out/{rank}")
        os.makedirs(cache := os.path.expanduser("~/.cache/torch"), exist_ok=True)
        write(f"{cache}/{rank}", "")
        barrier()
        assert read(f"out/{1 - rank}/file") == str(1 - rank)
        assert __import__("posix").listdir(cache) == [str(rank)]
        assert not rank or "ranks share only" in error_of(read, "letter.txt")
        barrier()
    """
    home = Path.cwd().parent
    (refusal,) = run(source, prefix=(*HIDING, home, "env", f"HOME={home}")).messages
    assert failure_text(refusal).startswith(f"rank 1 cannot read {Path.cwd()}/letter.txt")


@pytest.mark.slow
def test_resolving_the_path_of_an_installed_module_needs_no_request(run):
    source = """
        import msgspec
        from unittest import mock
        client = sys.modules["greedw_cli.scripts.rank_process.files.disk_client"].DiskClient
        with mock.patch.object(client, "_ask") as ask:
            found = os.path.realpath(msgspec.__file__)
        assert not ask.called
        assert os.path.samefile(found, msgspec.__file__)
    """
    assert run(source).messages == []

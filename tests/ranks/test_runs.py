"""The life cycle and the faults of runs with ranks, on real daemons and without PyTorch."""

import re
import shutil
import signal
import socket
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from tests.ranks.conftest import QUICK_ENVIRONMENT
from tests.scripts.conftest import WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen
from tests.support.ranks.endless_run import SCRIPT, EndlessRun, wait_until
from tests.support.relay_network import RelayNetwork


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    shutil.copy(Path(__file__).parent / "samples" / SCRIPT, project)
    monkeypatch.chdir(project)


@pytest.fixture
def run(greedw):
    def run_on(cluster, *words):
        return greedw("run", "--state-dir", cluster.first.state_dir, *words, limit_s=WAIT_S)

    return run_on


def rank_processes(cluster):
    found = []
    for process in psutil.process_iter(["cmdline", "cwd"]):
        places = Path.cwd(), *(daemon.state_dir for daemon in cluster.daemons.values())
        is_ours = any(Path(process.info["cwd"] or "/").is_relative_to(one) for one in places)
        if is_ours and (process.info["cmdline"] or [])[1:2] == [SCRIPT]:
            found.append(process)
    return found


@pytest.mark.slow
def test_more_ranks_than_nodes_get_every_sum(run, trio):
    done = run(trio, "torchrun", "--nproc_per_node", 4, SCRIPT, 6)

    assert done.code == 0, done
    assert "step 6 lost ()" in done.out
    assert re.search(r"Measuring the speeds .*\nRun .*: 4 ranks on a.* is 4 times", done.err), done
    assert "warning" not in done.err


@pytest.mark.slow
def test_the_summary_and_the_status_name_the_slowest_rank(run, greedw, trio):
    Path("times").write_text('{"a": 1000000000, "b": 9000000000}')

    done = run(trio, "--ranks", "all", "--without", "c", SCRIPT, 12)

    assert done.code == 0, done
    assert "2 ranks on a and b" in done.err
    wait_until(lambda: trio.daemons["c"].status()["runs"][-1]["state"] == "finished")
    for text in (done.err, greedw("status", "--state-dir", trio.daemons["c"].state_dir).out):
        assert "ank 1 on b is the slowest: the others are idle" in text
        assert "--ranks a=1 would train about 4.5 times" in text


@pytest.mark.slow
def test_a_number_of_ranks_is_placed_by_the_speeds_of_an_earlier_run(run, trio):
    Path("times").write_text('{"a": 2000000000, "b": 1000000000}')

    first = run(trio, "--ranks", "a=1,b=1", SCRIPT, 8)
    second = run(trio, "--ranks", 3, "--without", "c", SCRIPT, 8)

    assert (first.code, second.code) == (0, 0), (first, second)
    advice = "--ranks a=1,b=2 would train about 1.5 times as many samples per second, with a global"
    assert f"{advice} batch of 3 instead of 2 times" in first.err
    assert "3 ranks on a and b (2)" in second.err
    assert "Measuring" not in second.err
    assert "would train" not in second.err


@pytest.mark.slow
def test_a_second_rank_on_a_node_adds_no_traffic(run, trio):
    Path("times").write_text('{"a": 1, "b": 1}')
    Path("large").touch()  # the frames' headers depend on the plan, and so on measured links
    sent = []
    for placement in "a=1,b=1", "a=2,b=3":
        assert run(trio, "--ranks", placement, SCRIPT, 12).code == 0
        _, newest = RunDirectory.all(trio.first.state_dir)[0]
        sent.append([load.sent_bytes for load in newest.rank_status.loads])

    assert sent[1] == pytest.approx(sent[0], rel=0.05)
    assert sent[0] == pytest.approx([1_200_000, 1_200_000], rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 2])
def test_a_rank_that_runs_out_of_memory_names_a_placement_and_a_restart_moves_it(run, trio, rank):
    # An earlier run provides equal speeds, because a benchmark's result depends on the host's load.
    Path("times").write_text('{"a": 1000000000, "b": 1000000000}')
    assert run(trio, "--ranks", "a=1,b=1", SCRIPT, 8, "full-0").code == 0

    named = run(trio, "--ranks", "a=2,b=1", SCRIPT, 8, f"full-{rank}")
    moved = run(trio, "--ranks", 3, "--without", "c", "--max-restarts", 1, SCRIPT, 8, "full-0")

    assert named.code == 1, named
    assert "This needs less of it: --ranks a=1,b=1" in " ".join(named.err.split())
    assert moved.code == 0, moved
    assert "Measuring" not in moved.err
    assert rank == 0 or "restart 1 of 1" in moved.err  # with rank 0, the same command has failed
    assert "Finished in" in moved.err
    assert "3 ranks on a and b (2)" in moved.err.partition("Finished in")[2]


@pytest.mark.slow
def test_a_restart_keeps_the_number_of_ranks_without_a_dead_machine(start_greedw, form):
    cluster = form(*"abc", **dict.fromkeys("abc", QUICK_ENVIRONMENT))
    Path("times").write_text('{"a": 2000000000, "b": 1000000000, "c": 2000000000}')
    endless = EndlessRun(start_greedw, cluster, "--max-restarts", 1)
    endless.wait_for("note: --ranks a=1,b=2,c=1 would train about 1.3 times")

    cluster.daemons["c"].kill()

    endless.wait_for("3 ranks on a and b (2)")
    endless.proceed()
    endless.finish()


@pytest.mark.boundary(cases=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("crash", r"rank 1 on b ended with exit status 1. Its last output:(.|\n)*out of .*luck"),
        ("exit", "calls a sum of 16 values, but rank 1 on b has exited"),
        ("other", "(?=.*a sum of 16 values).*rank 1 on b calls a sum of 1000000 values"),
    ],
)
def test_a_faulty_rank_ends_the_run_with_its_cause(run, trio, fault, message):
    done = run(trio, "--ranks", "a=1,b=1", SCRIPT, 6, fault)

    assert done.code == 1, done
    assert re.search(message, done.err), done
    assert "\x1b" not in done.err
    assert "step 3" not in done.out
    wait_until(lambda: not rank_processes(trio))


@pytest.mark.slow
def test_rank_0_can_save_after_sigterm_also_below_a_shell(run, trio):
    handler = """
import signal, sys, time
def save(*_):
    time.sleep(4)
    sys.exit(open("last.pt", "w").close())
signal.signal(signal.SIGTERM, save if __import__("os").environ["RANK"] == "0" else signal.SIG_DFL)
"""
    Path("saving.py").write_text(handler + Path(SCRIPT).read_text())

    done = run(trio, "--ranks", 2, "sh", "-c", "python saving.py 6 crash; exit $?")

    assert done.code == 1, done
    assert "for rank 0 to exit" in done.err
    assert Path("last.pt").exists()


@pytest.mark.slow
def test_a_command_that_cannot_be_started_is_named(run, trio):
    Path("broken.sh").write_text("#!/missing/interpreter\n")
    Path("broken.sh").chmod(0o700)

    done = run(trio, "--ranks", 1, "./broken.sh")

    assert done.code == 1, done
    assert re.search("the command cannot be started: No such file .*broken.sh", done.err), done
    assert not list(trio.first.state_dir.glob("runs/*/spare-*"))


@pytest.mark.slow
def test_disk_space_for_the_output_is_released_at_the_end(run, trio):
    done = run(trio, "--ranks", 1, "sh", "-c", f"seq 30000; python {SCRIPT} 1")

    assert done.code == 0, done.err
    assert not list(trio.first.state_dir.glob("runs/*/spare-*"))


@pytest.mark.slow
def test_a_run_restarts_only_as_often_as_allowed(run, trio):
    once = run(trio, "--ranks", 2, "--max-restarts", 2, SCRIPT, 4, "crash-once")
    always = run(trio, "--ranks", 2, "--max-restarts", 1, SCRIPT, 4, "crash")

    assert (once.code, once.out.count("step 1 "), once.out.count("step 4 ")) == (0, 2, 1), once
    assert (always.code, always.out.count("step 1 ")) == (1, 2), always


@pytest.mark.slow
def test_ranks_without_any_collective_are_an_error(run, trio):
    Path("alone.py").write_text("")

    done = run(trio, "--ranks", 2, "alone.py")

    assert done.code == 1, done
    assert "each has worked on its own copy" in done.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--ranks", "0"), "must be all, or a number"),
        (("--ranks", "a=0"), "must be all, or a number"),
        (("--ranks", "a:2"), "desk=2,laptop=1"),
        (("--ranks", "a=200,b=1"), "must be all, or a number"),
        (("--ranks", "a=2,b"), "'b' is not a name with a number"),
        (("--ranks", "a=2,a=1"), "names a twice"),
        (("--ranks", "a=1,x=1"), "--ranks names x, which is not up, or not in the cluster"),
        (("--ranks", "b=1"), "--ranks gives a no rank, but rank 0 runs here"),
        (("--ranks", "a=1,b=1", "--without", "b"), "--ranks names b, which --without excludes"),
        (("--ranks", "2", "--min-ranks", "3"), "must be at most 2"),
        (("--max-restarts", "1"), "applies only with --ranks"),
        (("--ranks", "2", "--together"), "does not apply to ranks"),
        (("--ranks", "2", "--without", "a"), "rank 0 runs here"),
        (("--ranks", "2", "--without", "x"), "no machine is named 'x'"),
    ],
)
def test_wrong_options_are_refused(run, trio, options, message):
    done = run(trio, *options, SCRIPT, 1)

    assert done.code != 0
    assert message in done.err, done


@pytest.mark.slow
def test_jobs_and_ranks_share_the_queue_and_stop_ends_all_ranks(greedw, start_greedw, trio):
    at_c = "--state-dir", trio.daemons["c"].state_dir
    first = EndlessRun(start_greedw, trio)
    first.proceed()
    first.process.send_signal(signal.SIGINT)
    assert first.process.wait(WAIT_S) == 130
    ranks = rank_processes(trio)
    assert [rank.net_connections("inet") for rank in ranks] == [[]] * 3
    assert greedw("train", "mnist-2nn", "--epochs", 1, "--detach", *at_c, limit_s=WAIT_S).code == 0
    second = EndlessRun(start_greedw, trio, name="b")
    second.wait_for("which is ahead of it in the queue")
    assert trio.first.newest_job()["state"] == "queued"

    stopped = greedw("stop", *at_c, limit_s=WAIT_S)
    second.proceed()

    assert re.fullmatch(r"The run plain-sums-\w+ is stopped.\n", stopped.out), stopped
    assert trio.first.newest_job()["state"] == "finished"
    assert not any(rank.is_running() for rank in ranks)
    assert "3 ranks on b, a and c" in second.output
    second.finish()


@contextmanager
def relayed_run(start_greedw, names):
    """Yield a run whose network the test can break, and check at the end that no step is lost."""
    network = RelayNetwork(names)
    cluster = LocalCluster(names, environment=QUICK_ENVIRONMENT, network=network, popen=ForkedPopen)
    with closing(cluster):
        cluster.start()
        cluster.form()
        endless = EndlessRun(start_greedw, cluster)
        yield network, cluster, endless
        endless.proceed()
        lines = endless.finish()
    assert [line.split()[1:4] for line in lines] == [
        [str(step), "lost", "()"] for step in range(1, len(lines) + 1)
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_broken_connections_and_frozen_daemons_change_no_sum(start_greedw):
    with relayed_run(start_greedw, "abc") as (network, cluster, endless):
        for one, others in (("a", "bc"), ("b", "ac"), ("c", "b")):
            endless.proceed()
            network.cut(one, others)
            network.cut(others, one)
            time.sleep(0.3)
            network.heal()
        for name in "ab":
            endless.proceed()
            cluster.daemons[name].freeze()
            time.sleep(4)
            if name == "b":
                endless.wait_for("Waiting for a response from b")
            cluster.daemons[name].thaw()


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_a_result_that_is_lost_with_its_connection_is_sent_again(start_greedw):
    with relayed_run(start_greedw, "ab") as (network, _, endless):
        for sender, receiver in ("ab", "ba") * 3:
            endless.proceed()
            network.hold(sender, receiver)
            time.sleep(0.3)  # a sender at the root finishes the sums, and its results wait
            network.cut(sender, receiver)
            network.heal()


@pytest.mark.slow
def test_a_run_continues_without_dead_daemons_down_to_its_minimum(start_greedw, form):
    cluster = form(*"abc", **dict.fromkeys("abc", QUICK_ENVIRONMENT))
    endless = EndlessRun(start_greedw, cluster, "--min-ranks", 2)
    endless.proceed()

    cluster.daemons["b"].kill()
    endless.wait_for("lost (1,)", 5)
    cluster.daemons["c"].signal(signal.SIGTERM)

    assert endless.process.wait(WAIT_S) == 1
    assert "warning: rank 1 on b is lost: its daemon has died" in endless.output
    assert "error: the daemon on c was stopped" in endless.output
    wait_until(lambda: not rank_processes(cluster))


DELAYED_REMOVAL = """
import shutil, time
from pathlib import Path

def remove_late(path, *args, remove=shutil.rmtree, **kwargs):
    gates = Path(__file__).parent
    if Path(path).name.startswith(".rank-") and not (gates / "delayed").exists():
        (gates / "delayed").touch()
        while not (gates / "released").exists():
            time.sleep(0.05)
    remove(path, *args, **kwargs)

shutil.rmtree = remove_late
"""


@pytest.mark.slow
def test_a_queued_run_waits_for_the_previous_runs_clean_up(start_greedw, form, tmp_path):
    (gates := tmp_path / "gates").mkdir()
    (gates / "sitecustomize.py").write_text(DELAYED_REMOVAL)
    cluster = form(*"ab", a=QUICK_ENVIRONMENT, b=QUICK_ENVIRONMENT | {"PYTHONPATH": str(gates)})
    first = EndlessRun(start_greedw, cluster)
    first.proceed()
    second = EndlessRun(start_greedw, cluster, log="second")
    second.wait_for("which is ahead of it in the queue")

    first.finish()
    Path("enough").unlink()
    wait_until((gates / "delayed").exists)
    time.sleep(15)  # ranks that did not wait would start in the directory that is being removed
    assert "step " not in second.output
    (gates / "released").touch()

    second.proceed()
    second.finish()
    assert "2 ranks on a and b" in second.output


LOCKING = """
import fcntl, os, time
from pathlib import Path

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)

rank, lock = int(os.environ["RANK"]), open("lock", "a")
if rank == 1:
    fcntl.flock(lock, fcntl.LOCK_EX)
    Path("result").write_text("1")
    open("locked", "x").close()
    wait_for("never")
if rank == 0:
    wait_for("locked")
    Path("result").write_text("0")
    print("waiting", flush=True)
    fcntl.flock(lock, fcntl.LOCK_EX)
    print("acquired", flush=True)
    try:
        Path("result").read_text()
    except Exception:
        wait_for("never")
"""


@pytest.mark.slow
def test_lost_rank_releases_its_lock_and_a_conflict_ends_the_run(start_greedw, form):
    Path(SCRIPT).write_text(LOCKING)
    cluster = form(*"ab", **dict.fromkeys("ab", QUICK_ENVIRONMENT))
    endless = EndlessRun(start_greedw, cluster, "--min-ranks", 1)
    endless.wait_for("waiting")
    assert "acquired" not in endless.output

    cluster.daemons["b"].kill()

    assert endless.process.wait(WAIT_S) != 0
    assert "acquired" in endless.output
    assert f"error: {Path.cwd()}/result cannot be read, because ranks 0 and 1" in endless.output
    assert Path("result.rank1").read_text() == "1"


PARTS = """
import os, time

rank = int(os.environ["RANK"])
with open("parts", "r+b", buffering=0) as file:
    open(f"opened-{rank}", "x").close()
    while not os.path.exists(f"opened-{1 - rank}"):
        time.sleep(0.05)
    # If rank 1's part arrived before this write of rank 0, the file would have both.
    while rank and not os.path.exists("written-0"):
        time.sleep(0.05)
    os.pwrite(file.fileno(), b"x", rank)
    open(f"written-{rank}", "w").close()
"""


@pytest.mark.slow
def test_run_fails_if_a_file_lacks_a_part_at_its_end(run, trio):
    Path(SCRIPT).write_text(Path(SCRIPT).read_text() + PARTS)
    Path("parts").write_text("..")

    done = run(trio, "--ranks", 2, SCRIPT, 2)

    assert done.code == 1, done
    assert "parts lacks the changes of another rank" in " ".join(done.err.split())
    assert Path("parts").read_text() == "x."


@pytest.mark.slow
def test_ranks_run_on_machines_that_cannot_connect_to_each_other(start_greedw, form):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hidden = QUICK_ENVIRONMENT | {"GREEDW_ADVERTISE": f"127.0.0.1:{closed.getsockname()[1]}"}
        cluster = form(*"abc", a=QUICK_ENVIRONMENT, b=hidden, c=hidden)
        endless = EndlessRun(start_greedw, cluster, name="b")
        endless.proceed()
        endless.finish()

    assert "3 ranks on b, a and c" in endless.output


@pytest.mark.slow
def test_a_member_without_permission_fails_the_run_with_the_remedies(run, form):
    done = run(form("a", "b"), "--ranks", "all", SCRIPT, 1)

    assert done.code == 1
    assert "b cannot run it: b does not run programs submitted on other machines" in done.err
    assert "To run without it: --without b" in done.err

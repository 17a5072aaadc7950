"""A result at an absolute path that only the source names arrives, or the run fails."""

import json
import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest

from greedw_cli.scripts.command.whole.outside_paths import (
    argument_literals,
    source_literals,
    temporary_places,
)
from greedw_daemon.cluster.state_files import remove_tree
from tests.support.deliveries import contents, write
from tests.whole_runs.conftest import DISK_BYTES, formed
from tests.whole_runs.misbehavior import LEFT

# ruff: noqa: S108

NATIVE = "import os, sys\ndef native(path, text): os.system(f'printf {text} > {path}')\n"


@pytest.fixture(scope="module")
def disks(tmp_path_factory):
    """Return the user's directory, outside /tmp, and the one that desk has at its path."""
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        report = pytest.fail if os.environ.get("TESTS_NEED_SYSTEM") else pytest.skip
        report("a mount namespace needs root")
    with tempfile.TemporaryDirectory(prefix="greedw-", dir="/srv") as mine:
        yield Path(mine), tmp_path_factory.mktemp("desks-disk")


def give_other_disk(cluster, mine, theirs, name="desk"):
    """Also give a node another home directory, so that it counts as another machine."""
    desk, mount = cluster.daemons[name], shlex.join(["mount", "--bind", str(theirs), str(mine)])
    desk.prefix = ["unshare", "--mount", "sh", "-c", f'{mount} && exec "$@"', "sh"]
    (theirs / "home").mkdir(exist_ok=True)
    desk.environment["HOME"] = str(theirs / "home")
    desk.environment["TORCH_HOME"] = str(mine / "disk")
    desk.kill()
    cluster.start(name)
    cluster.wait_for_members(cluster.daemons)


@pytest.fixture(scope="module")
def shared_cluster(fork, disks):
    """desk and shed share their files, like two GPUs of one host."""
    with formed("shed") as cluster:
        give_other_disk(cluster, *disks)
        give_other_disk(cluster, *disks, "shed")
        yield cluster


@pytest.fixture
def out(disks, tmp_path):
    """Return a new path on both disks."""
    return tuple(disk / tmp_path.name[-20:] for disk in disks)


def save(office, *words, on="desk"):
    return office.greedw("run", "--on", on, *words[:-1], "save.py", words[-1])


@pytest.mark.parametrize(
    ("source", "words", "outputs", "caches"),
    [
        ("save('/data/out/model.pt')", [], ["/data/out/model.pt"], []),
        ("out: /data/out\nPROJECT_HOME=/data", [], ["/data/out", "/data"], []),
        ("f'/out/run_{seed}/a', '/logs/run-' + name", [], ["/out/", "/logs/"], []),
        ("top + '/a', load(cache_dir='/hub'), environ['HF_HOME'] = '/hf'", [], [], ["/hub", "/hf"]),
        ("", ["--out", "/out", "--cache-dir", "/hub", "log=/logs"], ["/out", "/logs"], ["/hub"]),
    ],
)
def test_outputs_and_caches_are_found(source, words, outputs, caches):
    found = [*source_literals([source.encode()]), *argument_literals(words)]
    assert [one.path for one in found if not one.is_cache] == outputs
    assert [one.path for one in found if one.is_cache] == caches


@pytest.mark.slow
def test_results_arrive_without_the_hosts_earlier_files(office, out):
    mine, theirs = out
    write(theirs / "notes.txt", "old")
    write(theirs / "other/model.pt", "old")
    Path("save.py").write_text(
        f"{NATIVE}import runpy; out, text = '{mine}', sys.argv.pop()\n"
        "sys.argv.append(f'gate({text!r})'); runpy.run_path('train.py')\n"
        "native(f'{out}/model.pt', text)\n"
        "os.makedirs(f'{out}/{text}'); native(f'{out}/{text}/weights', text)\n"
        "open(f'{out}/best.txt', 'w').write(os.path.abspath(text))\n"
        "open(f'{out}/temp_0.7.txt', 'w').write(text)\n"
        "print(text, file=open(f'{out}/scores.csv', 'a'))"
    )
    for texts in (["first", "second"], ["third"]):
        runs = [save(office, "--detach", text).out.strip() for text in texts]
        office.reach(texts[0])
        office.open(*texts)
        for run in runs:
            done = office.greedw("run", "--attach", run)
            assert done.code == 0, done.err
    assert contents(mine) == {
        "model.pt": "third",
        "temp_0.7.txt": "third",
        "best.txt": f"{Path.cwd()}/third",
        "scores.csv": "first\nsecond\nthird\n",
        **{f"{text}/weights": text for text in ("first", "second", "third")},
    }


@pytest.mark.slow
def test_native_results_arrive_from_any_depth_with_any_name(office, out, disks):
    mine, theirs = out
    for name in ("checkpoints/best.pt", "a/b/c/old", ".study/old", "data/sample"):
        write(theirs / name, "old")
    for number in range(10_000):
        (theirs / f"data/{number}").touch()
    others = "bob/.bash_history", "bob/.ssh/known_hosts", "node/lock", "node/hosted/a"
    for name in others:
        write(theirs / name, "old")
    (larger := disks[1] / "larger").mkdir()
    (theirs / "linked").symlink_to(larger)
    (theirs / "latest").symlink_to("checkpoints")
    (larger / "loop").symlink_to(larger)
    names = "checkpoints/best.pt", "tokenizer.json", "a/b/c/w", "new/d/w", "data/w", "linked/w"
    Path("save.py").write_text(
        f"{NATIVE}out = '{mine}'; os.system(f'mkdir -p {{out}}/new/d')\n"
        f"for name in {names + others}: native(os.path.join(out, name), 'new')\n"
        f"native('{mine}/.study/w', 'new')"
    )
    done = save(office, "any")
    expected = dict.fromkeys((*names, ".study/w"), "new")
    assert (done.code, contents(mine)) == (0, expected), done.err


@pytest.mark.slow
def test_new_links_arrive_with_their_targets(office, out):
    mine, theirs = out
    write(theirs / "earlier/model", "old")
    (theirs / "first").symlink_to("earlier")
    Path("save.py").write_text(
        f"{NATIVE}os.chdir('{mine}'); os.mkdir('step-2'); native('step-2/model', 'new')\n"
        "os.symlink('step-2', 'latest'); os.symlink(os.path.abspath('step-2/model'), 'best')"
    )
    done = save(office, "any")
    links = {one.name: str(one.readlink()) for one in mine.iterdir() if one.is_symlink()}
    assert (done.code, links) == (0, {"latest": "step-2", "best": "step-2/model"}), done.err
    assert (mine / "latest/model").read_text() == "new"


@pytest.mark.slow
def test_native_result_in_a_named_hidden_directory_arrives(office, out):
    mine, theirs = out
    (theirs / ".study").mkdir(parents=True)
    Path("save.py").write_text(f"{NATIVE}native('{mine}/.study/model', 'new')")
    done = save(office, "any")
    assert (done.code, contents(mine)) == (0, {".study/model": "new"}), done.err


@pytest.mark.slow
def test_result_arrives_from_a_disk_that_is_also_a_librarys_cache(office, disks):
    mine, theirs = (disk / "disk" for disk in disks)
    write(theirs / "hub/weights", "old")
    Path("save.py").write_text(
        f"{NATIVE}os.chdir('{mine}'); native('model', 'new'); native('hub/weights', 'new')"
    )
    done = save(office, "any")
    assert (done.code, contents(mine)) == (0, {"model": "new"}), done.err


GATE = "import runpy; name = sys.argv[1]\ndef gate(): runpy.run_path('train.py')\n"
GATE += "sys.argv[1] = f'gate({name!r})'\n"


def start_both(office):
    """Start save.py on two devices that share their files, and return the runs at their gates."""
    runs = {}
    for name, device in (("first", "desk"), ("second", "shed")):
        runs[name] = save(office, "--detach", name, on=device).out.strip()
        office.reach(name)
    return runs


def finish(office, runs, name):
    office.open(name)
    return office.greedw("run", "--attach", runs[name])


@pytest.mark.slow
def test_parallel_runs_return_only_their_own_directories(office, out):
    mine, theirs = out
    theirs.mkdir()
    Path("save.py").write_text(
        f"{NATIVE}{GATE}out = '{mine}'; os.makedirs(own := f'{{out}}/{{name}}')\n"
        "os.path.isdir(out + '/all') or os.mkdir(out + '/all')\n"
        "native(own + '/best', 'early'); gate(); native(own + '/best', os.getcwd() + '/late')\n"
        "native(f'{out}/all/{name}', name)"
    )
    runs, expected = start_both(office), {}
    for name in runs:
        done = finish(office, runs, name)
        expected |= {f"{name}/best": f"{Path.cwd()}/late", f"all/{name}": name}
        assert (done.code, contents(mine)) == (0, expected), done.err


@pytest.mark.slow
def test_parallel_runs_fail_if_they_read_a_file_that_both_have_written(office, out):
    mine, theirs = out
    theirs.mkdir()
    Path("save.py").write_text(
        f"{NATIVE}{GATE}best = os.path.join('{mine}', 'best')\n"
        "open(best, 'w').write(name); gate(); print(open(best).read())"
    )
    runs = start_both(office)
    for name in runs:
        done = finish(office, runs, name)
        assert (done.code, f"read {mine}/best, which a parallel" in done.err) == (1, True), done.err


@pytest.mark.slow
def test_parallel_runs_may_share_a_table_and_a_file_that_neither_reads(office, out):
    mine, theirs = out
    theirs.mkdir()
    Path("save.py").write_text(
        f"{NATIVE}{GATE}os.chdir('{mine}'); open('plot', 'w').write('equal')\n"
        "with open('scores.csv', 'a') as table: print(name, file=table)\n"
        "open(os.devnull, 'w'); open(os.devnull)\n"
        "open('scores.csv').read(); os.chdir(os.path.dirname(__file__)); gate()"
    )
    runs = start_both(office)
    for name in runs:
        done = finish(office, runs, name)
        assert done.code == 0, done.err
    assert contents(mine) == {"plot": "equal", "scores.csv": "first\nsecond\n"}


@pytest.fixture
def temporary(request):
    """Return a path that does not exist."""
    path = Path(request.param, f"greedw-test-{os.urandom(6).hex()}")
    yield path
    for one in path.parent.glob(f"{path.name}*"):
        remove_tree(one)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("temporary", "inner"),
    [("/tmp", ""), ("/var/tmp", "/models/best"), ("/dev/shm", "")],
    indirect=["temporary"],
)
def test_parallel_runs_have_their_own_temporary_files(office, temporary, inner):
    """The second sweep finds the files of the first."""
    best = f"{temporary}{inner}"
    Path("save.py").write_text(
        f"{NATIVE}{GATE}import tempfile; other = tempfile.gettempdir() + '/best'\n"
        f"best = '{best}'; os.makedirs(os.path.dirname(best), exist_ok=True)\n"
        "native(best, name); native(other, name); gate(); os.makedirs(name, exist_ok=True)\n"
        f"os.system(f'cp {best} {{name}}/copied')\n"
        "open(name + '/read', 'w').write(open(best).read() + open(other).read()); os.remove(other)"
    )
    for _ in range(2):
        for path in office.gates.iterdir():
            path.unlink()
        runs = start_both(office)
        for name in runs:
            done = finish(office, runs, name)
            assert done.code == 0, done.err
            assert contents(Path(name)) == {"copied": name, "read": name * 2}
            assert Path(best).read_text() == name
            remove_tree(Path(name))


@pytest.mark.slow
@pytest.mark.parametrize("temporary", ["/tmp"], indirect=True)
def test_later_run_finds_a_temporary_file_also_through_a_shell(office, temporary):
    Path("save.py").write_text(
        f"import os; open('{temporary}', 'a').write('x'); open('{temporary}' + '.old', 'w')\n"
        f"os.makedirs('out', exist_ok=True); assert not os.system('cp {temporary} out/copy')"
    )
    for text, device in (("x", "desk"), ("xx", "shed")):
        done = save(office, "any", on=device)
        assert done.code == 0, done.err
        assert (Path("out/copy").read_text(), temporary.read_text()) == (text, text)


@pytest.mark.slow
@pytest.mark.parametrize("temporary", ["/tmp", "/dev/shm"], indirect=True)
def test_parallel_runs_fail_if_they_share_a_temporary_file_with_a_computed_name(office, temporary):
    Path("save.py").write_text(
        f"{NATIVE}{GATE}best = os.path.join('{temporary.parent}', '{temporary.name}')\n"
        "open(best, 'w').write(name); gate(); print(open(best).read())"
    )
    runs = start_both(office)
    office.open(*runs)
    for name in runs:
        done = finish(office, runs, name)
        assert (done.code, f"read {temporary}, which a parallel" in done.err) == (1, True), done.err


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/tmp/greedw-absent/a/best.pt", ["/tmp/greedw-absent"]),
        ("/dev/shm/greedw-block", ["/dev/shm/greedw-block"]),
        ("/srv/greedw-absent", []),
        ("/tmp/work/best.pt", []),
        *((f"/tmp/{name}", []) for name in ("a.sock", "gpu.lock", "a.pid", "hf_cache/a", ".X11")),
    ],
)
def test_only_temporary_files_of_the_run_itself_are_private(path, expected):
    assert temporary_places([path], "/tmp/work/project") == expected


@pytest.mark.slow
def test_users_own_file_fails_the_run_until_it_is_sent_or_left_to_the_host(office, out):
    mine, theirs = out
    write(mine / "model.pt", "yesterday")
    theirs.mkdir()
    Path("save.py").write_text(f"{NATIVE}native(os.path.join('{mine}', 'model.pt'), sys.argv[1])")
    done = save(office, "first")
    assert (done.code, contents(mine)) == (1, {"model.pt": "yesterday"})
    option = re.search(r"To let a run change \S+, add (--with \S+)\.", done.err)[1]
    done = save(office, *shlex.split(option), "second")
    assert (done.code, contents(mine)) == (0, {"model.pt": "second"}), done.err


@pytest.mark.slow
def test_output_argument_that_only_the_host_has_arrives(office, out):
    mine, theirs = out
    write(theirs / "data", "the host's")
    Path("save.py").write_text("import sys; open(sys.argv[1] + '/model', 'w').write('new')")
    done = save(office, mine)
    assert (done.code, contents(mine)) == (0, {"model": "new"}), done.err


@pytest.mark.slow
@pytest.mark.parametrize("is_variable", [False, True])
def test_output_in_a_configuration_file_or_a_variable_arrives(office, out, is_variable):
    mine, theirs = out
    theirs.mkdir()
    Path("config.json").write_text("{}" if is_variable else json.dumps({"OUT": str(mine)}))
    Path("save.py").write_text(
        f"{NATIVE}import json; settings = os.environ | json.load(open('config.json'))\n"
        "native(settings['OUT'] + '/model.pt', 'new')"
    )
    done = save(office, *["--env", f"OUT={mine}"] * is_variable, "any")
    assert (done.code, contents(mine)) == (0, {"model.pt": "new"}), done.err


@pytest.mark.slow
def test_result_at_a_computed_path_fails_the_run_and_its_remedies_work(office, out):
    mine, theirs = out
    code = f"write(bytes.fromhex('{bytes(mine).hex()}').decode() + '/model', 'new')"
    done = office.run(code)
    assert (done.code, f"{mine}/model stays on that machine" in done.err) == (1, True), done.err
    Path(".greedwignore").write_text(str(mine))
    assert (office.run(code).code, mine.exists(), contents(theirs)) == (0, False, {"model": "new"})
    Path(".greedwignore").unlink()
    with Path("train.py").open("a") as script:
        print(f"OUTPUT = '{mine}'", file=script)
    assert (office.run(code).code, contents(mine)) == (0, {"model": "new"})


@pytest.mark.slow
def test_caches_and_locks_are_no_results(office, out):
    mine, theirs = out
    names = "cache/features", "hub/blob", "labels.cache", "job.lock"
    for name in names:
        write(mine / name, "of a local run")
        write(theirs / name, "old")
    Path("save.py").write_text(
        f"cache_dir = '{mine}/hub'\nfor name in {names}: open('{mine}/' + name, 'w').write('new')"
    )
    done = save(office, "any")
    assert (done.code, "warning" in done.err) == (0, False), done.err
    assert set(contents(mine).values()) == {"of a local run"}


@pytest.mark.slow
@pytest.mark.usefixtures("disks")
def test_temporary_file_replaces_the_users_own_with_a_backup(own_office):
    office = own_office()
    with tempfile.TemporaryDirectory(dir="/tmp") as top:
        write(best := Path(top, "mine/best.pt"), "of a local run")
        Path(top, "theirs").mkdir()
        give_other_disk(office.cluster, best.parent, Path(top, "theirs"))
        Path("save.py").write_text(f"open('{best}', 'w').write('new')")
        done = save(office, "any")
        assert (done.code, best.read_text()) == (0, "new"), done.err
    (backup,) = Path("greedw-runs").glob("*/replaced-outside/**/best.pt")
    assert backup.read_text() == "of a local run"


@pytest.mark.slow
def test_result_on_a_shared_disk_is_not_copied_and_has_the_users_paths(office, out):
    mine, _ = out
    write(mine / "best.txt", "yesterday")
    Path("save.py").write_text(f"import os; open('{mine}/best.txt', 'w').write(os.getcwd() + '/a')")
    done = save(office, "any", on="laptop")
    assert (done.code, contents(mine)) == (0, {"best.txt": f"{Path.cwd()}/a"}), done.err
    assert not list(Path("greedw-runs").glob("*/*outside"))


@pytest.mark.slow
def test_result_that_the_host_cannot_copy_fails_the_run_until_it_is_ignored(own_office, disks, out):
    office, (mine, theirs) = own_office(has_small_disks=True), out
    give_other_disk(office.cluster, *disks)
    theirs.mkdir()
    Path("save.py").write_text(f"open('{mine}/model', 'wb').write(b'x' * {DISK_BYTES})")
    done = save(office, "any")
    assert (done.code, mine.exists()) == (1, False)
    Path(".greedwignore").write_text(re.search(r"list (\S+) in \.greedwignore", done.err)[1])
    assert save(office, "any").code == 0
    assert (theirs / "model").stat().st_size == DISK_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("place", ["absolute", "hosts home", "new hidden"])
@pytest.mark.parametrize("reason", LEFT)
def test_outside_result_beyond_a_limit_costs_no_other(
    office, out, disks, tmp_path, monkeypatch, reason, place
):
    (tmp_path / "ada").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    mine, theirs = out
    top = str(mine)
    if place != "absolute":
        name = f".{mine.name}" if place == "new hidden" else mine.name
        top, mine, theirs = f"~/{name}", Path.home() / name, disks[1] / "home" / name
    if place != "new hidden":
        theirs.mkdir()
    Path("save.py").write_text(
        f"import os, runpy, sys; top = os.path.expanduser('{top}')\n"
        "script = os.path.abspath('train.py'); os.makedirs(top, exist_ok=True); os.chdir(top)\n"
        "runpy.run_path(script)"
    )
    try:
        done = save(office, f"write('model.pt', 'weights')\n{LEFT[reason]}")
        assert (done.code, reason in done.err) == (1, True), done.err
        assert (mine / "model.pt").read_text() == "weights"
        remove_tree(mine / "odd")
        done = save(office, "write('next.pt', 'weights')")
        assert (done.code, (mine / "next.pt").read_text()) == (0, "weights"), done.err
    finally:
        remove_tree(theirs)  # pytest cannot remove so deep a tree


@pytest.mark.slow
def test_outside_result_without_room_costs_no_other_and_a_failed_run_names_it(
    own_office, disks, out
):
    office, (mine, theirs) = own_office(has_small_disks=True), out
    give_other_disk(office.cluster, *disks)
    theirs.mkdir()
    Path("save.py").write_text(
        f"out = '{mine}'\nopen(out + '/a.bin', 'wb').write(b'x' * {DISK_BYTES * 3 // 4})\n"
        "open(out + '/model', 'wb').write(b'x' * 10**7); raise SystemExit(3)"
    )
    done = save(office, "any")
    assert (done.code, f"{mine}/a.bin stays on that machine" in done.err) == (3, True), done.err
    assert [(path.name, path.stat().st_size) for path in mine.iterdir()] == [("model", 10**7)]

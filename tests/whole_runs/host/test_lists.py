"""Lists and databases with absolute paths work on a host, and come home with the user's paths."""

import json
import os
import pickle
import shlex
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from greedw_daemon.whole_runs import file_rewriting
from greedw_daemon.whole_runs.host.translation import PathTranslator
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.remembered_paths import PathSearch

PROJECT = "/home/zoë/my project"


class Copy:
    """A project's directory on a host."""

    def __init__(self, top):
        self.root, self._scratch = str(top / "hosted/projects/copy-01/files"), top
        self.project = Path(self.root + PROJECT)
        self.project.mkdir(parents=True)
        (self.project / "a.png").touch()
        home = PROJECT.encode()
        command = WholeCommand(
            home, home, True, {home: home}, (), (), {}, (False,), (24, 80), 0o22, 0, False
        )
        self._paths = PathTranslator(self.root, command)
        self._search = PathSearch(self.root.encode(), [home])

    def receive(self, path):
        is_skipped = self._paths.is_without_paths(bytes(path), path.read_bytes(), self._search)
        translated = self._paths.translate_input(bytes(path), self._search, self._scratch)
        assert not is_skipped or translated == (False, b"")
        return translated

    def send(self, path):
        self._paths.translate_result(bytes(path), self._scratch)


@pytest.fixture
def copy(tmp_path):
    return Copy(tmp_path)


FORMS = {
    "train.csv": lambda top: f'file,label\r\n{top}/a.png,1\r\n"{top}/b, c.png",2\r\n'.encode(),
    "marked.csv": lambda top: f"{top}/a.png;1\r{top}/new.png;2".encode("utf-8-sig"),
    "wide.txt": lambda top: f"{top}/a.png\t1\r\n".encode("utf-16"),
    "latin.tsv": lambda top: b"caf\xe9 au lait\t%b/stem\n" % top.encode(),
    "wav.scp": lambda top: (
        f"utt1 {top}/a.png\nthe first speaker {top}/a.png\ntest cat {top}/b 3\n".encode()
    ),
    "no-suffix": lambda top: f"{top} 1\n".encode(),
    "large.json": lambda top: json.dumps([f"{top}/a.png"] * 5000).encode(),
    "pandas.jsonl": lambda top: json.dumps({"file": f"{top}/a"}).replace("/", "\\/").encode(),
    "lines.jsonl": lambda top: json.dumps(f"{top}/a\n{top}/b").encode(),
    "data.yaml": lambda top: f"all files:\n- {top}/a.png\nthe root: {top}\n".encode(),
    "meta.xml": lambda top: f"<a>file://{top}/a</a>".replace("ë/my ", "%C3%AB/my%20").encode(),
}


@pytest.mark.parametrize("name", FORMS)
def test_list_leads_to_the_copy_and_returns_with_its_bytes_and_time(copy, name, monkeypatch):
    monkeypatch.setattr(file_rewriting, "_CHUNK_CHARS", 7)
    path = copy.project / name
    path.write_bytes(FORMS[name](PROJECT))
    os.utime(path, (5, 7))
    assert copy.receive(path) == (True, b"")
    assert path.read_bytes() == FORMS[name](copy.root + PROJECT)
    assert copy.receive(path) == (False, b"")
    copy.send(path)
    assert (path.read_bytes(), path.stat().st_mtime) == (FORMS[name](PROJECT), 7)


@pytest.mark.parametrize(
    "text",
    [
        f"My files are in {PROJECT}, and not in {PROJECT}/missing.png.",
        f"{PROJECT}-2/a.png,/backup{PROJECT}/a.png,{PROJECT} copy/a.png",
    ],
    ids=["sentence", "other directories"],
)
def test_other_text_stays_as_it_is_and_is_no_error(copy, text):
    (path := copy.project / "corpus.txt").write_text(text)
    assert copy.receive(path) == (False, b"")


@pytest.mark.parametrize("start", [b"\x91\xd9", b"\0", b"header\n" * 2000 + b"\0"], ids=len)
def test_binary_file_stays_as_it_is_and_is_watched(copy, start):
    (path := copy.project / "samples").write_bytes(start + f"{PROJECT}/a.png".encode())
    assert copy.receive(path) == (False, PROJECT.encode())


def test_database_is_translated_both_ways_without_its_triggers_firing(copy):
    def execute(script):
        with closing(sqlite3.connect(copy.project / "runs.db")) as database:
            database.executescript(f"pragma synchronous = off; {script}")
            return database.execute('select * from "the runs"').fetchall()

    execute(
        f"""create table "the runs" as select 1 as id, '{PROJECT}/a' as place;
        create trigger fixed before update on "the runs" begin select raise(abort, 'fixed'); end"""
    )
    assert copy.receive(copy.project / "runs.db") == (True, b"")
    rows = execute('insert into "the runs" select 2, place || 2 from "the runs"')
    assert rows == [(1, f"{copy.project}/a"), (2, f"{copy.project}/a2")]
    copy.send(copy.project / "runs.db")
    assert execute("") == [(1, f"{PROJECT}/a"), (2, f"{PROJECT}/a2")]
    with pytest.raises(sqlite3.IntegrityError, match="fixed"):
        execute('update "the runs" set id = 3')


@pytest.mark.parametrize("obstacle", ["blob", "journal"])
def test_database_that_cannot_be_translated_is_watched(copy, obstacle):
    value = pickle.dumps(f"{PROJECT}/a") if obstacle == "blob" else f"{PROJECT}/a"
    with closing(sqlite3.connect(copy.project / "runs.db", isolation_level=None)) as database:
        database.executescript("pragma synchronous = off; create table runs (place)")
        database.execute("insert into runs values (?)", [value])
    if obstacle == "journal":
        (copy.project / "runs.db-wal").write_text("pages")
    assert copy.receive(copy.project / "runs.db") == (False, PROJECT.encode())


def advised(done):
    """Return the options at the end of a run's error."""
    (line,) = (line for line in done.err.splitlines() if line.startswith("error:"))
    return shlex.split(line[line.rindex("add --with") :])[1:]


@pytest.mark.slow
def test_list_works_on_two_devices_and_only_a_changed_one_comes_home(office):
    Path("clip.wav").touch()
    row = f"{Path.cwd()}/clip.wav\r\n"
    Path("train.csv").write_bytes(row.encode())
    read = "print(*(os.path.samefile(one, 'clip.wav') for one in open('train.csv').read().split()))"
    done = office.run(f"{read}; open('train.csv', 'a').close()")
    assert (done.code, done.out) == (0, "True\n")
    assert "It has changed no file" in done.err
    assert office.run("open('train.csv', 'a').write(os.path.abspath('clip.wav'))").code == 0
    assert Path("train.csv").read_bytes() == (row + row.strip()).encode()
    assert office.run(read, on="laptop").out == "True True\n"


@pytest.mark.slow
def test_tracker_from_home_returns_the_artifacts_of_both_devices(office):
    with closing(sqlite3.connect("tracker.db", isolation_level=None)) as database:
        database.execute("create table places (path)")
        database.execute("insert into places values (?)", [os.path.abspath("artifacts")])
    code = (
        "import sqlite3; db = sqlite3.connect('tracker.db', isolation_level=None); "
        "path = db.execute('select * from places').fetchone()[0] + '/%s'; "
        "write(path, os.path.relpath(path)); db.execute('insert into places values (?)', [path])"
    )
    for host in ("desk", "laptop"):
        assert office.run(code % host, on=host).code == 0
    with closing(sqlite3.connect("tracker.db")) as database:
        _, *paths = (Path(row[0]) for row in database.execute("select * from places"))
    assert paths == [Path.cwd() / "artifacts/desk", Path.cwd() / "artifacts/laptop"]
    assert [path.read_text() for path in paths] == ["artifacts/desk", "artifacts/laptop"]


@pytest.mark.slow
def test_read_of_a_pickled_path_fails_the_run_unless_the_advised_option_names_it(office):
    for name in ("my samples.pkl", "old.pkl"):
        Path(name).write_bytes(pickle.dumps([os.path.abspath("clip.wav")]))
    code = "open('my samples.pkl', 'rb').read()"
    done = office.run(code)
    assert done.code == 1
    assert f"it has read my samples.pkl, whose absolute paths of {Path.cwd()}" in done.err
    assert "greedw resume" not in done.err
    assert office.run(code, *advised(done)).code == 0
    assert office.run("write('new', ''); os.replace('new', 'old.pkl')").code == 0


@pytest.mark.slow
def test_read_of_a_list_whose_samples_the_host_lacks_fails_until_they_are_sent(office, tmp_path):
    samples = [tmp_path / f"pictures/{number // 100}/{number}.png" for number in range(300)]

    def create():
        for path in samples:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()

    def run_without_samples(code, *options):
        """Both daemons see this disk, so the samples vanish while the run is queued."""
        create()
        gate = str(len(list(office.gates.iterdir())))
        office.detach(f"gate('{gate}')")
        run = office.detach(code, *options)
        shutil.rmtree(tmp_path / "pictures")
        office.open(gate)
        return office.greedw("run", "--attach", run)

    Path("train.txt").write_text("".join(f"{path} 1\n" for path in samples))
    code = "print(sum(map(os.path.exists, open('train.txt').read().split())))"
    create()
    assert office.run(code).out == "300\n"
    assert run_without_samples("pass").code == 0
    done = run_without_samples(code)
    assert (done.code, advised(done)) == (1, ["--with", str(tmp_path / "pictures")])
    done = run_without_samples(code, *advised(done))
    assert (done.code, done.out) == (0, "300\n")


@pytest.mark.slow
def test_ranks_do_not_fail_for_a_pickled_path_that_only_greedw_would_send(office):
    pytest.importorskip("torch")
    Path("old.pkl").write_bytes(pickle.dumps([os.path.abspath("clip.wav")]))
    Path("ranks.py").write_text("import torch.distributed as d\nd.init_process_group('gloo')")
    done = office.greedw("run", "--on", "desk,laptop", "--ranks", "desk=1,laptop=1", "ranks.py")
    assert done.code == 0, done.err


@pytest.mark.slow
def test_long_run_ends_soon_after_it_has_read_a_pickled_path(office):
    Path("samples.pkl").write_bytes(pickle.dumps([os.path.abspath("clip.wav")]))
    done = office.run("open('samples.pkl', 'rb').read(); gate('never')")
    assert (done.code, advised(done)) == (1, ["--with", "samples.pkl"])

"""Runs that append to one table leave the table of the same commands at home, or fail."""

import contextlib
import itertools
import os
import shutil
import subprocess

import pytest

from greedw_daemon.whole_runs.origin import appended_rows, delivery
from greedw_daemon.whole_runs.origin.command_source import CommandSource, TableUse
from greedw_daemon.whole_runs.path_lists import PathState
from tests.support.deliveries import Crash, Run, contents, write

APPEND = "open('all.csv', 'a')"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def deliver_all(project, tables, *words, name="all.csv"):
    runs = [Run(project, f"run-{n}", {name: text}, *words) for n, text in enumerate(tables)]
    for run in runs:
        run.deliver()
    return [bool(run.missing.error) for run in runs]


@pytest.mark.parametrize(
    ("name", "before", "header", "rows"),
    [
        ("all.csv", True, "seed,score\n", ["1,0.5\n", "2,0.6\n", "3,0.7\n"]),
        ("all.csv", True, "seed,score\n", ["1,0.5\n", "1,0.5\n"]),
        ("all.csv", False, "seed,score\r\n", ["1,0.5\r\n", "2,0.6\r\n", "", "2,0.6\r\n"]),
        ("all.csv", False, "seed,1,5\n", ["1,0.5,0.9\n", "2,0.6,0.9\n"]),
        ("all.csv", False, "model,state\n", ["a,done\n", "a,done\n"]),
        ("all.csv", False, "", ["net,0,2.3\nnet,1,0.5\n", "net,0,2.3\nnet,1,0.6\n"]),
        ("all.md", False, "| seed | score |\n| --- | --- |\n", ["| 1 | 5 |\n", "| 2 | 6 |\n"]),
        ("all.jsonl", False, "", ['{"a": "b"}\n{"c": 1}\n', '{"a": "b"}\n{"c": 2}\n']),
        ("done.txt", False, "", ["done\n", "done\n"]),
        ("classification.tsv", False, "a\tb\n", ["1\t2\n", "3\t4\n"]),
    ],
)
def test_rows_of_parallel_runs_arrive_once_under_one_header(project, name, before, header, rows):
    if before:
        write(project / name, header)
    code = "" if before else f"open('{name}', 'a')"
    assert not any(deliver_all(project, [header + row for row in rows], code, name=name))
    assert (project / name).read_bytes() == "".join([header, *rows]).encode()
    assert not list(project.glob("greedw-runs/*/files"))


@pytest.mark.parametrize(
    ("before", "second", "code"),
    [
        (None, "seed,score\n2,0.6\n", "open('all.csv', 'w')"),
        (None, "seed,score\n2,0.6\n", "logger.save()"),
        (None, "seed,loss,time\n2,0.6,9\n", APPEND),
        ("seed,score\n", "seed,score\n2,0.6\n", "open('all.csv', 'w')"),
        ("seed,score\n0,0.1\n", "seed,score\n2,0.6\n0,0.1\n", APPEND),
    ],
)
def test_table_that_a_run_has_written_anew_is_not_merged(project, before, second, code):
    if before:
        write(project / "all.csv", before)
    first = (before or "seed,score\n") + "1,0.5\n"
    assert deliver_all(project, [first, second], code) == [False, True]
    assert (project / "all.csv").read_text() == first


@pytest.mark.parametrize("before", ["", "h\n"])
def test_resumed_run_appends_only_its_further_rows(project, before):
    if before:
        write(project / "all.csv", before)
    run, other = (Run(project, n, {"all.csv": f"h\n{n}1\n"}, APPEND) for n in "ab")
    run.deliver()
    other.deliver()
    for text in ("h\na1\n", "h\na1\na2\n", "h\na1\na2\na3\n"):
        run.resume({"all.csv": text})
        run.deliver()
        assert not run.missing.error
    assert (project / "all.csv").read_text() == "h\na1\nb1\na2\na3\n"


def test_resumed_run_appends_the_rows_that_had_stayed_staged(project):
    write(project / "all.csv", "h\n")
    run = Run(project, "run", {"all.csv": "h\n1\n"})
    with (project / "all.csv").open("r+") as table:
        table.write("h\nlocal\n")
        run.deliver()
    assert run.missing.error
    run.resume({"all.csv": "h\n1\n2\n"})
    run.deliver()
    assert (project / "all.csv").read_text() == "h\nlocal\n1\n2\n"


def test_list_that_a_run_has_rewritten_unchanged_belongs_to_its_model(project):
    write(project / "words.txt", "cat\n")
    run = Run(project, "run", {"words.txt": "cat\n", "model": "for cat"})
    write(project / "words.txt", "dog\n")
    run.deliver()
    assert (bool(run.missing.error), (project / "model").exists()) == (True, False)


def test_local_writer_that_appends_keeps_its_table(project):
    write(project / "all.csv", "h\n")
    run = Run(project, "run", {"all.csv": "h\nremote\n"})
    with (project / "all.csv").open("a") as table:
        run.deliver()
        table.write("local\n")
    assert (project / "all.csv").read_text() == "h\nremote\nlocal\n"
    assert not run.missing.error


def test_rows_arrive_once_after_a_crash_at_any_step(project, monkeypatch):
    def crashing(function, steps):
        def step(*args, **kwargs):
            if next(steps) == 0:
                raise Crash
            return function(*args, **kwargs)

        return step

    for number in itertools.count():
        write(top := project / str(number) / "project" / "all.csv", "h\n")
        runs = [Run(top.parent, name, {"all.csv": "h\nrow\n"}) for name in "abc"]
        runs[0].deliver()
        steps = itertools.count(-number)
        with monkeypatch.context() as patched, contextlib.suppress(Crash):
            for owner, name in (
                (os, "fsync"),
                (os, "unlink"),
                (os, "rename"),
                (delivery, "write_file"),
            ):
                patched.setattr(owner, name, crashing(getattr(owner, name), steps))
            runs[1].deliver()
        runs[2].deliver()
        runs[1].deliver()
        assert top.read_text() == "h\nrow\nrow\nrow\n"
        assert not runs[1].missing.error
        if next(steps) <= 0:
            break
    assert number > 8


def test_partly_written_rows_are_completed(tmp_path):
    write(tmp_path / "staged", "h\nfirst\nsecond\n")
    write(tmp_path / "table", "h\nfirst\nsec")
    write(tmp_path / "journal", "2")
    rows = appended_rows.AppendedRows(PathState(bytes(tmp_path / "table")), 2)
    appended_rows.append_once(rows, str(tmp_path / "staged"), tmp_path / "journal")
    assert (tmp_path / "table").read_text() == "h\nfirst\nsecond\n"


KEEPING = [
    "with open(os.path.join(args.out, 'all.csv'), 'a', newline='') as f: pass",
    "p = Path('out') / 'all.csv'\nif not p.exists(): p.write_text('h')\np.open(mode='a')",
    "p = 'all.csv'\nnew = not os.path.isfile(p)\nif new: open(p, 'w')\nopen(p, 'a+')",
    "p = f'{out}/all.csv'\nopen(p, 'a' if os.path.exists(p) else 'w')",
    "frame.to_csv('all.csv', mode='a')\nother.to_csv('predictions.csv')",
    "parser.add_argument('--table', default='all.csv')\nopen(args.table, 'a')\nopen(args.x, 'w')",
    "def add(p): open(p, 'a')\ndef save(p): open(p, 'w')\nadd('all.csv'); save('b.csv')",
    "class Log:\n def __init__(self): self.path = 'all.csv'\n def add(self): open(self.path, 'a')",
    "open(sys.argv[1], 'a'); open(f'{out}/model.pt', 'wb')",
    "CSVLogger('all.csv', append=True)",
]
DISCARDING = [
    "open('all.csv', 'w'); open('other.csv', 'a')",
    "p = 'all.csv'\nif rank == 0: open(p, 'w')\nopen(p, 'a')",
    "p = 'all.csv'\nif os.path.exists(p): os.remove(p)\nopen(p, 'a')",
    "frame.to_csv(f'{out}/all.csv', index=False)",
    "CSVLogger('all.csv')",
]


@pytest.mark.parametrize(
    ("code", "use"),
    [
        *((code, TableUse.KEEPS) for code in KEEPING),
        *((code, TableUse.DISCARDS) for code in DISCARDING),
        ("pd.concat([pd.read_csv('all.csv'), row]).to_csv('all.csv')", TableUse.UNKNOWN),
        ("open(args.table, 'a'); open(args.predictions, 'w')", TableUse.UNKNOWN),
        ("not Python", TableUse.UNKNOWN),
    ],
)
def test_source_shows_whether_a_table_keeps_its_rows(project, code, use):
    write(project / "train.py", "import helper")
    write(project / "helper.py", code)
    write(project / "unused.py", "open('all.csv', 'w')")
    states = [PathState.read(str(path)) for path in project.iterdir()]
    assert CommandSource(["train.py", "all.csv"], states).use_of("/out/all.csv") is use


@pytest.mark.parametrize(
    ("script", "is_merged"),
    [
        ('[ -f all.csv ] || echo seed > all.csv\necho "$1" >> all.csv', True),
        ('if [ ! -f all.csv ]; then\n echo seed > all.csv\nfi\necho $1 | tee -a "all.csv"', True),
        ("echo seed > all.csv\necho $1 >> all.csv", False),
    ],
)
def test_shell_script_gives_the_table_of_home_or_fails(project, tmp_path, script, is_merged):
    write(project / "go.sh", script)

    def table(name, *seeds):
        copy = shutil.copytree(project, tmp_path / name)
        for seed in seeds:
            subprocess.run(["/bin/sh", "go.sh", seed], cwd=copy, check=True, timeout=60)
        return contents(copy)["all.csv"]

    expected = table("home", "1", "2")
    failures = deliver_all(project, [table("a", "1"), table("b", "2")], "sh", "go.sh")
    assert failures == [False, not is_merged]
    assert ((project / "all.csv").read_text() == expected) == is_merged

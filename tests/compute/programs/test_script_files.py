"""A script's project is sent, and the copy gives the same results after the original is gone."""

import json
import multiprocessing
import os
import runpy
import shutil
import site
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from greedw_cli.scripts.submitted_files import SubmittedFiles, changed_files
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.compute.analysis.fingerprint import fingerprint_of
from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.listings import ListedEntries
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import relocation, script_files
from greedw_p2p.compute.shipping.bundle import Bundle, digest_of, write
from greedw_p2p.compute.shipping.bundle import pack as pack_bundle
from greedw_p2p.compute.shipping.credentials import is_secret_module, may_hold_secret
from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.file_access import FileAccesses, start_recording
from greedw_p2p.compute.shipping.file_layout import LAYOUT_FILE, FileLayout
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.script_files import ScriptUse, select_script_files
from greedw_p2p.compute.shipping.script_imports import script_imports
from greedw_p2p.record import pack
from tests.daemon.programs.environments.conftest import install

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork")

PRELUDE = """
import glob, importlib, importlib.metadata, json, os, subprocess, sys
from pathlib import Path
def text(path): return Path(path).read_text()
def native(path): return os.path.isfile(path) and subprocess.check_output(["cat", path], text=True)
result = late = list
"""
TOKEN = "hf_" + "a" * 34


@pytest.fixture
def home(tmp_path, monkeypatch):
    directory = tmp_path / "machine/users/ada"
    monkeypatch.setenv("HOME", str(directory))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    packages = [str(directory / "venv/site-packages")]
    monkeypatch.setattr(script_files, "Inventory", partial(Inventory, packages))
    return directory


def create(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(PRELUDE + text if name.endswith("train.py") else text)
    return directory


def forked(function, *arguments):
    """Call a function in another process, because scripts and the relocation change theirs."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *arguments).result(60)


def run(working, main, arguments):
    os.chdir(working)
    sys.path.insert(0, str(main.parent))
    sys.argv = ["", *arguments]
    return runpy.run_path(str(main), run_name="__main__")


def results(names):
    """Return the script's ``result``, that of its ``late()``, and its samples' fingerprint."""
    sample = names.get("sample")
    return names["result"], names["late"](), fingerprint_of(lambda _: [sample], 1)


def as_submitter(working, main, arguments):
    site.addsitedir(os.path.expanduser("~/venv/site-packages"))
    recorder = start_recording()
    time.sleep(0.02)  # file times come from a coarse clock
    names = run(working, main, arguments)
    with recorder.reading_samples():
        names.get("read_samples", list)()
    recorder.stop()
    use = ScriptUse(main, working, [main.parent], arguments, recorder.accesses, recorder.modules)
    files = select_script_files(use)
    assert script_imports(files, ()) == names.get("packages", set())
    return files, results(names)


def as_member(copy, working, main, arguments):
    os.environ["HOME"] = str(copy.parent / "bob")
    for policy in interceptor.policies():  # those of earlier tests
        interceptor.remove(policy)
    listdir, scandir = os.listdir, os.scandir
    # Another file system has another order.
    os.listdir = lambda path=None: listdir(path)[::-1]
    os.scandir = lambda path=None: ListedEntries(list(scandir(path))[::-1])
    argv = LaunchSettings(tuple(map(os.fsencode, arguments))).enter(copy / "main")
    sys.path.remove(str(copy))
    working, main = (Path(relocation.copy_of(str(path))) for path in (working, main))
    return results(run(working, main, argv[1:]))


def select(working, main="train.py", *arguments):
    return forked(as_submitter, working, working / main, arguments)[0]


def send(working, main="train.py", *arguments, copy_name="copy", is_shared=False):
    """Check that a member without the original files gets the submitter's results."""
    files, expected = forked(as_submitter, working, working / main, arguments)
    machine = Path.home().parents[1]
    bundle = Bundle(files.bundle.main, {**files.bundle.files, LAYOUT_FILE: pack(files.layout)})
    data = {name: Path(files.layout.path_of(name)).read_bytes() for name in files.data.sizes}
    if not is_shared:
        shutil.rmtree(machine)
    machine.with_name(copy_name).mkdir()
    stored, packed = ProgramFiles(machine.with_name(copy_name), "b", bool), pack_bundle(bundle)
    stored.write_packed(digest_of(packed), packed, is_local=False)
    copy = stored.extract(digest_of(packed)).directory
    write(Bundle("", data), copy)
    for name in (*files.data.directories, files.layout.name_of(working)):
        (copy / name).mkdir(parents=True, exist_ok=True)
    assert forked(as_member, copy, working, working / main, arguments) == expected
    assert machine.exists() == is_shared
    return files


def names_of(files):
    return {*files.bundle.files, *files.data.sizes}


@pytest.mark.slow
def test_markers_and_modules_named_in_configuration_are_sent_from_a_subdirectory(home):
    source = """
root = next(p for p in Path(__file__).parents if (p / ".project-root").exists())
sys.path.insert(0, str(root))
result = [(root / name).exists() for name in (".git", ".marker")], bool(os.listdir())
def late(): return importlib.import_module(json.loads(text(root / "conf/a.json"))).WIDTH
"""
    sent = {"a/b/c/train.py": source, ".project-root": "# root", ".marker": ""}
    sent |= {"conf/a.json": '"nets.wide"', "nets/wide.py": "WIDTH = 3"}
    create(home / "p", sent | {".git/config": "x", "a/b/c/old.bin": "x", "notes.txt": "x"})
    assert names_of(send(home / "p/a/b/c")) == set(sent)


def test_ignore_files_apply_as_in_git_except_to_used_files(home):
    rules = {
        "../.git/info/exclude": "mine.py",
        "../.gitignore": "*.ini\n/p/outer.py",
        ".gitignore": "!\n/top.py\r\nlocal*\nbuild/\n!build/a.py\ndata",
        "sub/.gitignore": "!local.yaml\n/b.py",
    }
    ignored = "mine.py a.ini outer.py top.py local.yaml build/a.py sub/b.py data/b.json"
    sent = "setup.py sub/top.py sub/local.yaml sub/deep/b.py b.py data/a.json local_used.py"
    project = create(home / "all/p", dict.fromkeys(f"{ignored} {sent}".split(), "") | rules)
    create(project, {"train.py": "import local_used; text('data/a.json')"})
    assert names_of(select(project)) == {"train.py", *sent.split()}


def test_credentials_are_withheld_with_a_note(home):
    private = {
        "conf/db.yaml": "password: hunter22",
        "conf/long.json": " " * 100_000 + TOKEN,
        "conf/url.toml": 'url = "postgres://ada:hunter22@db"',
        "kaggle.json": "{}",
        "upload.py": 'API_KEY = "0123456789"',
        "my_secrets.py": 'WANDB_KEY = "0123456789"',
        ".env": "A=1",
    }
    sent = {
        "train.py": "import keys, my_secrets; text('.env')",
        "keys.py": "IMAGE = 'image'",
        "conf/log.yaml": "api_key: ${oc.env:KEY}\neos_token: endoftext\ntoken: null",
        "hub.py": "token = options.token",
    }
    files = select(create(home / "p", private | sent))
    assert names_of(files) == set(sent)
    assert all(name in " ".join(files.data.notes) for name in (".env", "conf/db.yaml"))


def test_environments_outputs_and_other_repositories_are_not_sent(home):
    others = (
        "env/pyvenv.cfg env/bin/a.py conda/conda-meta/a.json lib/site-packages/a.py "
        "out/1/config.yaml saved/model.safetensors saved/config.json x/checkpoint-5/state.json "
        "wandb/run/a.py clone/.git/HEAD clone/a.py"
    )
    project = create(home / "p", dict.fromkeys(others.split(), ""))
    source = "os.makedirs('out/2'); Path('new.json').write_text('1')"
    create(project, {"train.py": source, "large.json": " " * 300_000})
    assert names_of(select(project, "train.py", f"--output={project}/x")) == {"train.py"}


@pytest.mark.parametrize("place", [".", "Downloads"])
def test_script_in_a_home_directory_sends_only_what_it_uses(home, place):
    source = f"import pkg; text('a.txt'); text('{home / place}/shared/b.txt')"
    sent = {"train.py": source, "a.txt": "", "pkg/__init__.py": "", "pkg/late.py": ""}
    create(home, {".git/HEAD": ""})
    others = dict.fromkeys(("taxes.json", "other/a.py", "shared/b.txt"), "")
    files = select(create(home / place, sent | others))
    assert names_of(files) == set(sent)
    assert "by an absolute path are not sent" in files.data.notes[0]


def test_parent_on_the_import_path_and_downloaded_code_are_not_projects(home):
    source = "sys.path += ['..', os.path.expanduser('~/.cache/hub')]; import common\n"
    sent = {"p/train.py": source + "__import__('cached'.lower())", "common.py": ""}
    create(home / "code", sent | {"other/a.py": "", "../.cache/hub/cached.py": ""})
    assert names_of(select(home / "code/p")) == set(sent)


@pytest.mark.slow
def test_project_beyond_the_limit_sends_all_used_files_and_names_the_others(home, monkeypatch):
    monkeypatch.setattr(script_files, "PROJECT_FILES_MAX", 2)
    files = send(
        create(home / "p", {"train.py": "import y, z", "a.py": "", "y.py": "", "z.py": ""})
    )
    assert names_of(files) == {"train.py", "y.py", "z.py"}
    assert "limit of 2 files or 16 MiB" in files.data.notes[0]
    assert "not sent: a.py." in files.data.notes[0]


@pytest.mark.slow
@pytest.mark.parametrize(("read", "copy_name"), [("native", "copy"), ("text", "a 'copy'")])
def test_absolute_paths_in_the_project_lead_to_the_copy(home, read, copy_name):
    project = home / "my project"
    source = f"""
spelled = sys.argv[1][7:], json.loads(text("a.json")), f"{project}/d/{{3}}", "~/my project/d/4"
computed = text("list.csv"), Path.home() / "my project/d/6"
result = [{read}(os.path.expanduser(path)) for path in spelled], list(map(text, computed))
out = Path(computed[0]).parents[1] / "out/1"
os.makedirs(out); (out / "log").write_text("x"); assert os.listdir(out) == ["log"]
sample = spelled[:3], computed[0], os.path.abspath("d/1"), __file__
"""
    create(project, {f"d/{n}": str(n) for n in range(8)} | {"train.py": source})
    create(project, {"a.json": f'"{project}/d/2"', "list.csv": f"{project}/e/5", "e/5": "5"})
    files = send(project, "train.py", f"--data={project}/d/1", copy_name=copy_name)
    assert "d/7" not in names_of(files)


NATIVE_DATA = """
import lmdb, pyarrow as pa, pyarrow.dataset as ds, pyarrow.parquet as pq, torch
root, packages = Path({root}), {{"lmdb", "pyarrow", "torch"}}
def keys(name, **options):
    with lmdb.open(str(root / name), **options) as store:
        return [key for key, _ in store.begin().cursor()]
if sys.argv[1:] == ["create"]:
    for name in ("set", "parquet", "late"):
        pq.write_to_dataset(pa.table({{"a": [1, 2], "b": [3, 4]}}), root / name, ["b"])
    for name in ("store", "writable"):
        with lmdb.open(str(root / name)) as store, store.begin(write=True) as writer:
            writer.put(b"key", b"")
    (root / "values.bin").write_bytes(b"1234")
result = [ds.dataset(root / "set").count_rows(), len(pq.read_table(root / "parquet"))]
result += keys("store", readonly=True), keys("writable")
result += torch.from_file(str(root / "values.bin"), size=4, dtype=torch.uint8).tolist()
"""


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
@pytest.mark.parametrize(
    "root", ["'.'", "Path.home(), 'p'", "'HOME/p'"], ids=["relative", "computed", "spelled"]
)
def test_native_data_sets_are_sent(home, root):
    project = create(
        home / "p", {"train.py": NATIVE_DATA.format(root=root.replace("HOME", str(home)))}
    )
    subprocess.run([sys.executable, "train.py", "create"], cwd=project, check=True)
    tops = {name.partition("/")[0] for name in names_of(send(project))}
    assert tops == {"train.py", "set", "parquet", "store", "writable", "values.bin"}


@pytest.mark.slow
def test_machine_with_the_original_keeps_its_access_to_unsent_files(home):
    unsent = "d/rare", "../shared/x", ".cache/x"
    source = f"""
ROOT = "{home}/p"
sample = text(ROOT + "/d/1"), ROOT
def late(): return [native(ROOT + "/" + name) for name in {unsent}], sorted(os.listdir(ROOT + "/d"))
"""
    project = create(home / "p", dict.fromkeys(("d/1", *unsent), "x") | {"train.py": source})
    assert names_of(send(project, is_shared=True)) == {"train.py", "d/1"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "lookup", ["os.path.exists(R + '/d/2')", "Path(R, 'e/1').is_file()", "glob.glob(R + '/d/*')"]
)
def test_unsent_file_at_an_absolute_path_is_an_error_instead_of_absent(home, lookup):
    source = f"R = '{home}/p'; text(R + '/d/1')\ndef late(): return {lookup}"
    with pytest.raises(ProgramError, match=f"looks for {home}/p/.* not been sent"):
        send(create(home / "p", {"train.py": source, "d/1": "", "d/2": "", "e/1": ""}))


@pytest.mark.slow
def test_optional_files_and_tested_directories_are_equal_on_members(home):
    source = f"""
R = "{home}/p"
os.makedirs(R + "/d", exist_ok=True)
result = os.path.isdir(R + "/masks"), os.listdir(R + "/d"), os.path.exists(R + "/out/last.pt")
def read_samples(count=4): return [os.path.exists(f"{{R}}/labels/{{n}}") for n in range(count)]
def late(): return read_samples(9), os.path.exists(R + "/masks/2")
"""
    data = dict.fromkeys(("masks/1", "d/1", "labels/7", "out/old.pt"), "")
    files = send(create(home / "p", data | {"train.py": source}))
    assert names_of(files) == {"train.py", "d/1", "labels/7"}


@pytest.mark.slow
def test_paths_in_source_stay_equal_to_those_in_data(home):
    source = f"result = [path == text('bad.txt') for path in glob.glob('{home}/p/d/*')]"
    send(create(home / "p", {"train.py": source, "bad.txt": f"{home}/p/d/1", "d/1": "", "d/2": ""}))


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["absolute_paths.ABSOLUTE", "file_selection.DATA"])
def test_large_data_at_an_absolute_path_is_not_sent(home, monkeypatch, limit):
    monkeypatch.setattr(f"{relocation.__package__}.{limit}_FILES_MAX", 2)
    source = "result = list(map(native, glob.glob(sys.argv[1] + '/*')))"
    project = create(home / "p", {"train.py": source, "d/1": "", "d/2": "", "d/3": ""})
    files = send(project, "train.py", f"{project}/d", is_shared=True)
    assert names_of(files) == {"train.py"}
    assert f"each machine needs {project}/d." in files.data.notes[0]
    with pytest.raises(ProgramError, match="not been sent"):
        send(project, "train.py", f"{project}/d", copy_name="apart")


def test_directory_in_a_launchers_variable_is_not_sent(home):
    project = create(home / "p", {"raw/dump.csv": ""})
    use = ScriptUse(None, project, [], [], FileAccesses(), [], inherited=[f"{project}/raw"])
    assert not select_script_files(use).data.sizes


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", 'os.environ["WANDB_API_KEY"] = "abcdefabcdef"'),
        ("a.py", 'os.environ.setdefault("COMET_KEY", "a1b2c3d4e5f6")'),
        ("a.py", 'wandb.login(key="a1b2c3d4e5f6")'),
        ("a.py", 'API_KEY: str = "abcdefgh"'),
        ("a.py", 'KAGGLE_KEY="abcdefgh"'),
        ("a.yaml", "telegram_token: 1234:abcdefgh"),
        ("a.yaml", "openai_key: sk-abcdefabcdefabcdef"),
    ],
)
def test_assignment_of_a_key_is_recognized(name, line):
    assert may_hold_secret(name, line.encode())


def test_used_files_that_assign_a_key_are_withheld_with_a_note(home):
    key = "3f9a" * 10
    private = {"settings.py": f'WANDB_API_KEY = "{key}"', "run.yaml": f"password: {key}"}
    sent = {
        "train.py": "import settings; text('run.yaml'); text('scene.yaml')",
        "scene.yaml": f"token: {key}\napi_key: YOUR_KEY_HERE",
    }
    files = select(create(home / "p", private | sent))
    assert names_of(files) == set(sent)
    assert all(name in " ".join(files.data.notes) for name in private)


def test_placeholders_and_ordinary_keys_are_no_secrets():
    assert not is_secret_module("config.py", b"# hf_" + b"x" * 34)
    assert not may_hold_secret("a.py", b'label_key = "input_ids"; kinds = "token", "sentence"')


def test_only_whole_paths_of_sent_files_are_translated(home):
    project = home / "p"
    layout = select(create(project, {"train.py": f"'{project}/big.h5'", "big.h5": ""})).layout
    copy = project / "state/files"
    for text in (f"{project}/big.h5", f"{project}2/a", f"/old{project}/a", f"{copy}/a"):
        assert layout.translate(text, copy) == text
    assert (
        layout.translate(f"a=[{project},file://{project}/b]", copy) == f"a=[{copy},file://{copy}/b]"
    )
    assert FileLayout().translate("/a", copy) == "/a"


@pytest.mark.slow
def test_listings_have_the_submitters_order(home, tmp_path):
    source = f"""
os.mkdir("made")
for name in "qwerty": Path("made", name).touch()
result = [
    os.listdir("d"), os.listdir(b"d/1"), [entry.name for entry in os.scandir("d/../d")],
    glob.glob("d/**/*.txt", recursive=True), list(os.walk("d")), [x[:3] for x in os.fwalk("d")],
    list(Path("d").iterdir()), list(Path("d").rglob("*")), os.listdir("made"),
    os.listdir("{tmp_path}/shared"), [entry.path for entry in os.scandir(text("path.txt"))],
]
"""
    data = {f"d/{n % 4}/{n}.txt": "" for n in range(20)}
    create(tmp_path / "shared", dict.fromkeys("asdfg", ""))
    send(create(home / "p", data | {"train.py": source, "path.txt": f"{home}/p/d"}))


@pytest.mark.slow
def test_paths_through_symbolic_links_lead_to_the_copy(home, monkeypatch):
    source = """
sample = list(map(str, Path("d").resolve().iterdir()))
result = list(map(native, [*sample, sys.argv[1]]))
"""
    project = create(home / "p", {"train.py": source, "a.txt": "a"})
    (project / "d").symlink_to(create(home / "disk", {"1": "1", "2": "2"}))
    (home / "short").symlink_to(project)
    monkeypatch.setenv("PWD", str(home / "short"))
    send(project, "train.py", f"{home}/short/a.txt")


@pytest.mark.slow
@pytest.mark.parametrize("place", ["p", "../../opt/lib", "p/.venv/src/lib"])
def test_editable_installation_is_sent_with_its_version_and_data(home, place):
    source = """
import mine, importlib.resources
result = importlib.metadata.version("mine"), (importlib.resources.files(mine) / "a.txt").read_text()
def late(): return importlib.import_module("mine." + "late").X
"""
    library = Path(os.path.normpath(home / place))
    create(library / "src/mine", {"__init__.py": "", "late.py": "X = 1", "a.txt": "a"})
    create(library, {"pyproject.toml": ""})
    install(packages := home / "venv/site-packages", "mine", "7")
    (packages / "mine.py").unlink()
    origin = json.dumps({"url": library.as_uri(), "dir_info": {"editable": True}})
    create(packages, {"mine.pth": f"{library}/src", "mine-7.dist-info/direct_url.json": origin})
    assert send(create(home / "p", {"train.py": source})).distributions == {"mine"}


def test_restart_finds_the_changed_files_of_all_projects(home, monkeypatch):
    library = create(home.parents[1] / "opt/lib", {"mine.py": "X = 1"})
    project = create(home / "p", {"train.py": f"sys.path.append('{library}'); import mine"})
    files = select(project)
    bundle = Bundle("", {**files.bundle.files, LAYOUT_FILE: pack(files.layout)})
    create(library, {"mine.py": "X = 2"})
    changed = changed_files(bundle, project / "train.py")
    assert changed == {f"{library}/mine.py": b"X = 1"}
    editable = SimpleNamespace(
        find_spec=lambda name, *_: PathFinder.find_spec(name, [str(library)])
    )
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, editable])
    spec = SubmittedFiles(changed).find_spec("mine", None)
    spec.loader.exec_module(module := ModuleType("mine"))
    assert module.X == 1


@pytest.mark.slow
def test_pure_package_from_a_url_is_sent_without_its_url(home):
    packages = home / "venv/site-packages"
    for name, source in {"forked": "import plugin", "plugin": "", "unused": ""}.items():
        install(packages, name, "1", source=source)
        create(packages, {f"{name}-1.dist-info/direct_url.json": '{"url": "https://a:b@git"}'})
    files = send(create(home / "p", {"train.py": "import forked; result = forked.plugin.VERSION"}))
    assert files.distributions == {"forked", "plugin"}
    assert not any("direct_url" in name for name in names_of(files))


@pytest.mark.slow
def test_distant_script_is_sent_with_its_project_and_the_working_directorys_data(home):
    source = "result = text('a.txt'), text(Path(__file__).with_name('b.txt'))"
    tool = create(home.parents[1] / "opt/tool", {"train.py": source, "b.txt": "b"})
    files = send(create(home / "p", {"a.txt": "a"}), tool / "train.py")
    assert names_of(files) == {".source/train.py", ".source/b.txt", "a.txt"}

"""The packages that a whole run asks for, given the user's environments and declarations."""

import json
import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from uv import find_uv_bin

from greedw_cli.scripts.command.background import note_unused_environment
from greedw_cli.scripts.command.whole.commands import interpret
from greedw_daemon.programs.environments.cache import site_directory_of
from greedw_daemon.whole_runs.host.missing_module import missing_module_remedy
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE, PackageList, Pin
from greedw_p2p.record import pack, unpack
from tests.daemon.programs.environments.conftest import install, other_python

PROJECT = '[project]\nname = "study"\nversion = "1"\n'
RELEASE = "{}.{}".format(*sys.version_info)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name in ("VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV", "PYTHONPATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable))
    Path("train.py").write_text("import gadget\n")


def environment(path, *packages):
    """Create an environment with packages such as ``("a", "1")``, and return their directory."""
    venv.create(path, symlinks=True)
    for package in packages:
        install(site_directory_of(Path(path)), *package)
    return site_directory_of(Path(path).absolute())


def search(*words, setting=sys.executable):
    code = interpret(list(words or ["train.py"]), setting, Path.cwd(), ())[1]
    assert unpack(pack(code.packages), PackageList) == code.packages
    return code


def texts(entries):
    return list(map(str, entries))


def declared(python=""):
    return texts(read_declaration(Path("train.py"), python).requirements)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_requirements_file_is_read_as_people_save_it(encoding, end):
    lines = ["torch==2.1.0+cu118 \\", " --hash=sha256:0", "-r more/base.txt", "b  # größer", "e<2"]
    Path("requirements.txt").write_bytes(end.join(lines).encode(encoding))
    Path("more").mkdir()
    Path("more/base.txt").write_text(
        "c --no-binary c\n-cpins.txt\n--requirement ../requirements.txt"
    )
    Path("more/pins.txt").write_text("b==3\nunused==1")
    assert declared() == ["torch==2.1.0", "c", "b==3", "e<2"]


def test_requirements_file_precedes_the_project_file_and_markers_follow_the_python():
    Path("requirements.txt").write_text("a==1\nold; python_version < '3.9'")
    Path("pyproject.toml").write_text(
        f'{PROJECT}dependencies = ["a>=2", "b", "study[train]"]\n'
        '[project.optional-dependencies]\ntrain = ["c"]\ndocs = ["d"]'
    )
    assert declared() == ["a==1", "b", "c"]
    assert declared("3.8.1") == ["a==1", "old", "b", "c"]


def test_package_from_a_path_or_url_is_never_requested_by_name():
    Path("train.py").write_text("import timm, peft, trl")
    Path("requirements.txt").write_text("timm @ https://x/t.zip\n-e git+https://x/p#egg=peft\n-e .")
    Path("pyproject.toml").write_text(
        f'{PROJECT}dependencies = ["timm", "trl", "a"]\n'
        '[tool.uv.sources]\ntrl = { git = "https://x" }\na = [{ index = "own" }]'
    )
    environment(".venv")
    code = search()
    assert code.packages.declared == ("a",)
    assert not any(package.is_installable for package in code.packages.imported)
    assert code.packages.unindexed == ("peft", "study", "timm", "trl")
    assert "this machine lacks timm @ https://x/t.zip" in code.notes[0]


def test_invalid_project_file_is_named_and_does_not_stop_the_run():
    Path("pyproject.toml").write_text("[project")
    environment(".venv", ("gadget", "1"))
    assert search().notes[0].startswith("pyproject.toml is invalid")


@pytest.mark.slow
def test_environments_have_the_documented_precedence(tmp_path, monkeypatch):
    def chosen(*words, **options):
        return search(*words, **options).packages.imported[0].version

    for number, path in enumerate(("path", "base", "project/.venv", "active", "set", "named"), 1):
        environment(tmp_path / path, ("gadget", str(number)))
    Path(".venv").rename("away")
    monkeypatch.setenv("PATH", str(tmp_path / "path" / "bin"))
    assert chosen() == "1"
    monkeypatch.setenv("CONDA_PREFIX", str(tmp_path / "base"))
    monkeypatch.setenv("CONDA_DEFAULT_ENV", "base")
    assert chosen() == "2"
    Path("away").rename(".venv")
    assert (chosen(), search().origin) == ("3", f".venv (Python {RELEASE})")
    monkeypatch.setenv("CONDA_DEFAULT_ENV", "study")
    assert chosen() == "2"
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "active"))
    assert chosen() == "4"
    assert chosen("uv", "run", "train.py") == "3"
    setting = str(tmp_path / "set" / "bin" / "python")
    assert chosen(setting=setting) == "5"
    assert chosen("../named/bin/python", "train.py", setting=setting) == "6"


def test_file_in_place_of_the_environment_names_its_directory(tmp_path):
    environment(tmp_path / "pipenv", ("gadget", "1"))
    Path(".venv").write_text(f"{tmp_path / 'pipenv'}\n")
    assert texts(search().packages.imported) == ["gadget==1"]


def test_unrelated_active_environment_yields_to_one_with_the_imports(tmp_path, monkeypatch):
    environment(tmp_path / "active")
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "active"))
    Path("train.py").write_text("import pytest")
    assert search().interpreter == sys.executable


def test_list_has_all_of_the_users_environment_but_not_its_gpu_libraries():
    Path("train.py").write_text("from torch.utils.tensorboard import X\ndef f():\n import late")
    packages = [("tensorboard", "2", ["proto<1"]), ("proto", "1"), ("late", "1"), ("other", "1")]
    torch = "torch", "2.9+cu128", ["nvidia-cublas-cu12", "sympy"]
    environment(".venv", *packages, torch, ("sympy", "1"), ("nvidia_cublas_cu12", "12"))
    listed = search().packages
    assert texts(listed.imported) == ["tensorboard==2", "torch==2.9"]
    assert texts(listed.indirect) == ["late==1"]
    assert texts(listed.dependencies) == ["proto==1", "sympy==1"]
    assert (texts(listed.optional), texts(listed.overrides)) == (["other==1"], ["proto==1"])
    assert listed.python == f"=={RELEASE}.*"


def test_installed_version_precedes_the_declared_one_and_is_named():
    Path("requirements.txt").write_text("gadget[fast]==2\nabsent==1")
    environment(".venv", ("gadget", "1"))
    code = search()
    assert code.packages.declared == ("gadget[fast]==1", "absent==1")
    assert code.notes == [
        (
            "the run gets your installed versions, not those of requirements.txt: "
            "gadget 1 instead of ==2"
        )
    ]


@pytest.mark.parametrize(
    ("others", "pinned", "note"),
    [
        ([], "numpy==1.26.4", "and not greedw's: numpy==1.26.4 instead of 2.4"),
        ([("gadget", "1")], "numpy==2.4", "numpy 2.4 instead of ==1.26.4"),
    ],
)
def test_declaration_precedes_an_environment_that_has_only_greedw(others, pinned, note):
    Path("train.py").write_text("import numpy")
    environment(".venv", ("greedw_p2p", "0.8", ["numpy"]), ("numpy", "2.4"), *others)
    assert texts(search().packages.imported) == ["numpy==2.4"]
    Path("pyproject.toml").write_text(
        f'{PROJECT}requires-python = ">=3.9"\ndependencies = ["numpy==1.26.4"]'
    )
    code = search()
    assert code.packages.declared == (pinned,)
    assert code.packages.python == (f"=={RELEASE}.*" if others else ">=3.9")
    assert code.notes[0].endswith(note)


def test_python_on_the_path_counts_only_if_it_agrees_with_the_declaration(tmp_path, monkeypatch):
    environment(tmp_path / "system", ("gadget", "1"))
    monkeypatch.setenv("PATH", str(tmp_path / "system" / "bin"))
    Path("requirements.txt").write_text("gadget<2")
    assert texts(search().packages.imported) == ["gadget==1"]
    Path("requirements.txt").write_text("gadget==2")
    assert search().packages.declared == ("gadget==2",)


def test_framework_that_the_command_cannot_reach_is_not_offered():
    packages = ("torch", "2"), ("timm", "1", ["torch"]), ("keras", "3"), ("gadget", "1")
    environment(".venv", *packages)
    assert texts(search().packages.optional) == ["keras==3"]
    Path("train.py").write_text("import keras")
    assert texts(search().packages.optional) == ["gadget==1", "timm==1", "torch==2"]


@pytest.mark.parametrize(
    "entry",
    [
        "git+https://x/a/tqdm.git",
        "-e git+ssh://git@x/a/tqdm.git@v4/fix",
        "git+https://x/a/tqdm@main#subdirectory=b",
        "https://x/a/tqdm/archive/main.zip",
        "wheels/tqdm-4.1-py3-none-any.whl",
        "-e ./fork",
    ],
)
def test_well_known_import_is_not_requested_if_an_unnamed_source_has_it(entry):
    Path("fork").mkdir()
    Path("fork/setup.py").write_text("setup(name='tqdm')")
    Path("requirements.txt").write_text(entry)
    Path("train.py").write_text("import tqdm")
    environment(".venv")
    assert not search().packages.imported[0].is_installable
    Path("fork/tqdm.py").touch()
    assert (search().packages.imported == ()) == (entry == "-e ./fork")


def test_frozen_list_of_conda_names_packages_of_the_index():
    Path("requirements.txt").write_text("gadget @ file:///croot/gadget_1/work\nb @ file:///x/b")
    environment(".venv", ("gadget", "1"), ("b", "1"))
    listed = search().packages
    assert (listed.declared, listed.unindexed) == (("gadget",), ())
    assert listed.imported[0].is_installable


def test_declarations_of_poetry_and_setuptools_are_read_without_running_them():
    Path("setup.py").write_text("NEEDS = ['a[x]>1']\nraise setup(install_requires=NEEDS)")
    assert declared() == ["a[x]>1"]
    Path("setup.cfg").write_text("[options]\ninstall_requires =\n  b<2  # why\n  c")
    assert declared() == ["b<2", "c"]
    Path("pyproject.toml").write_text(
        '[tool.poetry.dependencies]\npython = "~3.10"\na = "^0.2.1"\nb = "1.5"\nc = "*"\n'
        'd = { version = "^1.2", extras = ["x"] }\ne = { git = "https://x" }\n'
        'f = { version = "1", optional = true }'
    )
    Path("poetry.lock").write_text('[[package]]\nname = "c"\nversion = "7"')
    declaration = read_declaration(Path("train.py"))
    assert declared() == ["a<0.3,>=0.2.1", "b==1.5", "c==7", "d[x]<2,>=1.2"]
    assert (declaration.python, declaration.unindexed) == (">=3.10,<3.11", {"e"})


@pytest.mark.parametrize(
    ("constraint", "specifier"),
    [
        ("^2.1.0+cu121", "<3,>=2.1.0"),
        (">=2.1+cpu", ">=2.1"),
        ("^1.0.0rc1", "<2,>=1.0.0rc1"),
        ("~ 1.2.post1", "<1.3,>=1.2.post1"),
        ("^0.0.0.4", "<0.0.1,>=0.0.0.4"),
        ("^1!2", "<1!3,>=1!2"),
        ("^1.2,!=1.3.1", "!=1.3.1,<2,>=1.2"),
        (">= 1.2 <2,", "<2,>=1.2"),
        (">=3.5.*, != 3.6.*", "!=3.6.*,>=3.5"),
        ("=v1.2", "==1.2"),
        ("1.*.*", "==1.*"),
        ("~=1.2", "~=1.2"),
        ("^1 || ^2", ""),
        ("^latest, <3", "<3"),
        pytest.param("9" * 1000, "==" + "9" * 1000, id="longest"),
    ],
)
def test_constraint_of_poetry_never_makes_a_package_a_path(constraint, specifier):
    Path("pyproject.toml").write_text(f'[tool.poetry.dependencies]\na = "{constraint}"')
    assert declared() == [f"a{specifier}"]


def test_constraint_of_poetry_beyond_the_limit_makes_its_file_invalid():
    Path("pyproject.toml").write_text(f'[tool.poetry.dependencies]\na = "^{"9" * 5000}"')
    declaration = read_declaration(Path("train.py"))
    assert (declaration.requirements, declaration.ignored) == ((), ())
    assert "the limit is 1,000 digits" in declaration.problem


def test_invalid_name_and_python_version_do_not_stop_the_run():
    Path("pyproject.toml").write_text('[project]\nname = "My Project"\nrequires-python = "^3.10"')
    environment(".venv", ("gadget", "1"))
    assert search().notes == ["requires-python is invalid, and is ignored: ^3.10"]


@pytest.mark.slow
def test_uv_run_locks_a_workspace_and_gets_the_groups_of_its_member(index, monkeypatch):
    index.add("gadget", "1")
    index.add("more", "1")
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    Path("pyproject.toml").write_text('[tool.uv.workspace]\nmembers = ["a"]')
    Path("a").mkdir()
    Path("train.py").rename("a/train.py")
    Path("a/pyproject.toml").write_text(
        f'{PROJECT}dependencies = ["gadget"]\n[dependency-groups]\nfit = ["more"]'
    )
    assert search("uv", "run", "a/train.py").packages.declared == ("gadget==1",)
    index.add("gadget", "2")
    monkeypatch.chdir("a")
    assert search("train.py").packages.declared == ("gadget==1",)
    assert search("uv", "run", "--group", "fit", "train.py").packages.declared[1:] == ("more==1",)


@pytest.mark.slow
def test_environment_of_another_python_needs_no_greedw():
    python, release = other_python()
    subprocess.run([find_uv_bin(), "venv", "-q", f"--python={python}"], check=True, timeout=60)
    install(site_directory_of(Path(".venv")), "gadget", "1", [f"a; python_version == '{release}'"])
    install(site_directory_of(Path(".venv")), "a", "1")
    Path("json.py").write_text("raise SystemExit('the project has run')")
    listed = search().packages
    assert (listed.python, texts(listed.dependencies)) == (f"=={release}.*", ["a==1"])


def test_project_in_src_is_importable_with_its_commands_and_version():
    Path("pyproject.toml").write_text(f'{PROJECT}[project.scripts]\nfit = "study.cli:main"')
    Path("src/study").mkdir(parents=True)
    Path("src/study/cli.py").write_text("import gadget")
    environment(".venv", ("gadget", "1"))
    Path("train.py").write_text("import gadget\ndef main():\n    import study")
    for words in (["fit"], ["-m", "study.cli"], ["uv", "run", "--frozen", "fit"], ["train.py"]):
        code = search(*words)
        assert Path("src").absolute() in code.search_path
        assert texts(code.packages.imported) == ["gadget==1"]
        assert any(name.endswith("study-1.dist-info/METADATA") for name in code.metadata)


def test_editable_package_behind_an_import_hook_is_sent(tmp_path):
    (source := tmp_path / "library").mkdir()
    (source / "gadget.py").write_text("import tokens")
    site = environment(".venv", ("gadget", "1", ["tokens"]), ("tokens", "1"))
    (site / "gadget.py").unlink()
    origin = {"url": source.as_uri(), "dir_info": {"editable": True}}
    (site / "gadget-1.dist-info" / "direct_url.json").write_text(json.dumps(origin))
    (site / "hook.pth").write_text(
        "import sys, importlib.machinery as m; sys.meta_path.append(type('F', (), {'find_spec': "
        f"lambda name, *_, m=m: m.PathFinder.find_spec(name, [{str(source)!r}])}}))"
    )
    code = search()
    assert code.module_paths == [source / "gadget.py"]
    assert (texts(code.packages.imported), code.packages.unindexed) == (["tokens==1"], ("gadget",))


@pytest.mark.slow
def test_uv_run_gets_the_locked_versions_with_the_chosen_extras(index):
    for name in ("gadget", "tokens", "more", "late"):
        index.add(name, "1", ["tokens"] * (name == "gadget"))
    text = f'{PROJECT}dependencies = ["gadget"]\noptional-dependencies.x = ["more"]'
    Path("pyproject.toml").write_text(text)
    subprocess.run([find_uv_bin(), "lock", "-q", "-p", sys.executable], check=True, timeout=60)
    index.add("gadget", "2")
    environment(".venv", ("gadget", "2"))
    index.requests.clear()
    code = search("uv", "run", "--extra", "x", "--with", "a[b,c]<2,>1,d", "python", "train.py")
    assert code.packages.declared == ("a[b,c]<2,>1", "d", "gadget==1", "more==1", "tokens==1")
    assert (texts(code.packages.imported), code.notes) == (["gadget"], [])
    assert search().packages.declared == ("gadget==2", "tokens==1")
    Path("pyproject.toml").write_text(text.replace('"gadget"', '"gadget>1", "late"'))
    assert search().packages.declared == ("gadget>1", "late", "tokens==1")
    assert index.requests == []
    assert search("uv", "run", "train.py").packages.declared == ("gadget==2", "late==1")
    Path("uv.lock").write_text("<<<<<<<")
    assert "may not get the locked versions" in search().notes[0]
    with pytest.raises(ProgramError, match=r"uv cannot read uv\.lock"):
        search("uv", "run", "train.py")


@pytest.mark.slow
def test_project_that_excludes_greedws_uv_gets_its_locked_versions(index, tmp_path, monkeypatch):
    index.add("gadget", "1")
    index.add("late", "1")
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    monkeypatch.delenv("UV_CONFIG_FILE")  # it would hide the project's settings
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("pyproject.toml").write_text(f'{PROJECT}dependencies = ["gadget"]')
    subprocess.run([find_uv_bin(), "lock", "-q"], check=True, timeout=60)
    index.add("gadget", "2")
    text = f'{PROJECT}dependencies = ["gadget", "late"]\n[tool.uv]\nrequired-version = "==0.7.3"'
    Path("pyproject.toml").write_text(text)
    code = search()
    assert (code.packages.declared, code.notes) == (("late", "gadget==1"), [])
    code = search("uv", "run", "train.py")
    assert code.packages.declared == ("late", "gadget==1")
    assert "Required uv version" in code.notes[0]

    (tmp_path / "uv").write_text(f'#!/bin/sh\nexec {find_uv_bin()} --no-config "$@"')
    (tmp_path / "uv").chmod(0o755)
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{tmp_path}")
    code = search("uv", "run", "train.py")
    assert (code.packages.declared, code.notes) == (("gadget==1", "late==1"), [])


def test_uv_run_of_a_script_with_metadata_ignores_the_projects_environment():
    environment(".venv", ("gadget", "1"), ("other", "1"))
    Path("train.py").write_text(
        '# /// script\n# requires-python = ">=3.99"\n# dependencies = ["gadget"]\n# ///\n'
        "import gadget"
    )
    listed = search("uv", "run", "train.py").packages
    assert (texts(listed.imported), listed.optional, listed.python) == (["gadget"], (), ">=3.99")


@pytest.mark.parametrize(
    "words", [["run", "--env-file", "x", "train.py"], ["run", "--frozen", "train.py"]]
)
def test_uv_installs_by_itself_if_greedw_cannot_apply_an_option_or_a_source(words):
    environment(".venv")
    if len(words) == 3:
        Path("pyproject.toml").write_text(f'{PROJECT}dependencies = ["gadget @ https://x/g.zip"]')
    command, code = interpret(["uv", *words], sys.executable, Path.cwd(), ())
    assert (command.words, code.packages) == (("uv", *words), PackageList())
    assert code.scripts == [Path("train.py").absolute()]


@pytest.mark.parametrize(
    ("output", "remedy"),
    [
        ("\x1b[35mModuleNotFoundError\x1b[0m: No module named 'a.b'\r\nbye", "lacks a.b. List its"),
        ("/bin/python3: No module named own_code\n", "lacks own_code, which is from a path or URL"),
        (
            "ModuleNotFoundError: No module named 'a'\nTraceback (most recent call last):\nOSError",
            "",
        ),
        ("ValueError", ""),
    ],
)
def test_missing_module_gets_a_remedy(output, remedy):
    Path("log").write_text(output)
    Path(PACKAGE_LIST_FILE).write_bytes(pack(PackageList(local=(Pin("own-code", "1"),))))
    text = missing_module_remedy([Path("log"), Path("absent")], Path(), sys.executable)
    assert remedy in text if remedy else text == ""


@pytest.mark.parametrize("has_import", [False, True])
def test_local_script_is_told_of_the_environment_that_it_does_not_get(capsys, has_import):
    environment(".venv", ("gadget", "1"))
    if has_import:
        Path("gadget.py").touch()
    note_unused_environment(Path("train.py").absolute())
    err = capsys.readouterr().err
    assert (".venv/bin/python is the project's Python" in err) != has_import

"""A host gets a run's packages, also those that the submitting machine lacks."""

import re
import shutil
import venv
from pathlib import Path

import pytest

from greedw_daemon.programs.environments.cache import site_directory_of
from greedw_p2p.compute.shipping.command_imports import CommandImports
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack, unpack
from tests.daemon.programs.environments.conftest import index, install  # noqa: F401


@pytest.mark.slow
def test_host_installs_declared_and_well_known_packages_with_permission(index, own_office):  # noqa: F811
    for name, version in (("gadget", "1.0"), ("gadget", "2.0"), ("lightgbm", "3.0")):
        index.add(name, version)
    Path("requirements.txt").write_text("gadget<2\n")
    Path("fit.py").write_text("import gadget, lightgbm\nprint(gadget.VERSION, lightgbm.VERSION)")
    office = own_office()
    done = office.greedw("run", "--on", "any", "--detach", "fit.py")
    assert done.code == 6
    assert "desk cannot run it: no module named 'gadget', 'lightgbm'" in done.err
    assert "pip install" not in done.err, "one obstacle gets one recommendation"
    assert "greedw up --packages" in done.err
    assert not index.requests
    office.desk.call("consent", packages=True)
    done = office.greedw("resume")
    assert (done.code, done.out) == (0, "1.0 3.0\n"), done.err
    assert not (office.laptop.state_dir / "environments").exists()


@pytest.mark.slow
def test_own_package_outside_the_project_is_sent(office, tmp_path, monkeypatch):
    (package := tmp_path / "library" / "mine").mkdir(parents=True)
    (package / "__init__.py").write_text("TEXT = open(__file__.replace('.py', '.txt')).read()")
    (package / "__init__.txt").write_text("sent")
    Path("fit.py").write_text("import mine\nprint(mine.TEXT, '/hosted/' in mine.__file__)")
    monkeypatch.setenv("PYTHONPATH", str(package.parent))
    done = office.greedw("run", "--on", "desk", "-m", "fit")
    assert done.out == "sent True\n", done.err


def test_lazy_imports_are_found_in_source_that_this_python_cannot_parse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("fit.py").write_text("lazy import numpy\nlazy from msgspec import Struct\nnewer syntax")

    assert CommandImports(["fit.py"], []).modules == {"msgspec", "numpy"}


@pytest.mark.parametrize("text", ["a @ https://example.org/a.whl", "-e .", "./a", "a.whl", "a\nb"])
def test_declared_requirement_names_no_path_or_option(text):
    with pytest.raises(MalformedMessageError):
        unpack(pack(PackageList(declared=(text,))), PackageList)


@pytest.mark.slow
def test_run_gets_the_projects_environment_with_a_remedy_for_what_that_lacks(index, own_office):  # noqa: F811
    venv.create(".venv", symlinks=True)
    for name in ("gadget", "plugin"):
        install(site_directory_of(Path(".venv")), name, "1.0")
        index.add(name, "1.0")
        index.add(name, "2.0")
    Path("fit.py").write_text(
        "import sys, gadget\nprint(gadget.VERSION, __import__(sys.argv[1]).VERSION, sys.prefix)"
    )
    office = own_office(GREEDW_INSTALL_PACKAGES="true")
    done = office.greedw("run", "--on", "desk", "fit.py", "plugin")
    assert done.out.startswith(f"1.0 1.0 {office.desk.state_dir}"), done.err
    assert "Packages from: .venv (Python 3." in done.err
    done = office.greedw("run", "--on", "laptop", "fit.py", "plugin")
    assert done.out == f"1.0 1.0 {Path('.venv').absolute()}\n", done.err
    (built,) = (office.desk.state_dir / "environments").glob("[!.]*")
    shutil.rmtree(built)
    assert office.greedw("run", "--on", "desk", "fit.py", "plugin").out.startswith("1.0 1.0 ")
    done = office.greedw("run", "--on", "desk", "fit.py", "absent")
    assert done.code == 1
    assert "lacks absent. List its package in requirements.txt" in done.err.splitlines()[-2]


@pytest.mark.slow
def test_uv_run_works_with_and_without_the_permission_to_install(index, own_office):  # noqa: F811
    index.add("gadget", "1.0")
    Path("pyproject.toml").write_text('[project]\nname="a"\nversion="1"\ndependencies=["gadget"]')
    Path("fit.py").write_text("import sys, gadget\nprint(gadget.VERSION, sys.prefix)")
    office = own_office()
    done = office.greedw("run", "--on", "desk", "uv", "run", "fit.py")
    assert done.out == f"1.0 {Path('.venv').absolute()}\n", done.err
    assert "so the command's uv does that" in done.err
    assert not Path(".venv").exists()
    assert not (office.desk.state_dir / "environments").exists()
    index.add("gadget", "2.0")
    office.desk.call("consent", packages=True)
    done = office.greedw("run", "--on", "desk", "uv", "run", "fit.py")
    assert done.out.startswith(f"1.0 {office.desk.state_dir / 'environments'}"), done.err


@pytest.mark.slow
def test_env_accepts_all_variables_and_the_inherited_ones_are_listed(office, monkeypatch):
    Path("lib").mkdir()
    Path("lib/mine.py").write_text("import os\nprint(*map(os.getenv, os.sys.argv[1:]))")
    Path("fit.py").write_text("import mine")
    for name in ("XLA_FLAGS", "CUDA_LAUNCH_BLOCKING", "CUDA_HOME"):
        monkeypatch.setenv(name, "1")
    options = "--env", "OMP_NUM_THREADS=7", "--env", "PYTHONPATH=lib"
    names = "OMP_NUM_THREADS", "XLA_FLAGS", "CUDA_LAUNCH_BLOCKING", "CUDA_HOME"
    done = office.greedw("run", "--on", "desk", *options, "fit.py", *names)
    assert done.out == "7 1 1 None\n", done.err
    assert re.search(r"variables of your shell: CUDA_LAUNCH_BLOCKING, .*XLA_FLAGS\n", done.err)

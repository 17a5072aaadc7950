"""The environments of whole runs, which the real uv builds beside a base without greedw."""

import asyncio
import os
import subprocess
import sys
import venv

import pytest

from greedw_daemon.programs.environments import cache
from greedw_daemon.programs.environments.client import BuildRequest, change_times_of, run_builder
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE, Package, PackageList, Pin
from greedw_p2p.errors import Cause, DataSetError
from greedw_p2p.record import pack
from tests.daemon.programs.environments.conftest import install, other_python

pytestmark = pytest.mark.slow


class Host:
    def __init__(self, directory):
        self.directory, self.cache = directory, directory / "environments"
        self.gpus = ()
        venv.create(directory / "base", symlinks=True)
        self.python = str(cache.python_of(directory / "base"))
        self.site = cache.site_directory_of(directory / "base")

    def provide(self, *imported, may_install=True, **fields):
        """Return the report for imports and pins such as ``name==1``."""
        for name in fields.keys() & {"indirect", "dependencies", "optional", "overrides"}:
            fields[name] = tuple(Pin(*pin.split("==")) for pin in fields[name])
        parts = (one.partition("==") for one in imported)
        packages = tuple(Package(name, name, version) for name, _, version in parts)
        (self.directory / PACKAGE_LIST_FILE).write_bytes(pack(PackageList(packages, **fields)))
        directory, base = bytes(self.cache) * may_install, os.fsencode(self.python)
        request = BuildRequest(
            directory, program=bytes(self.directory), command_base=base, gpus=self.gpus
        )
        return asyncio.run(run_builder(sys.executable, request, lambda _: None))


@pytest.fixture
def host(tmp_path, index, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "never")
    return Host(tmp_path)


def versions(report, *modules):
    """Return the version that the run would import of each module, or ``-``."""
    code = (
        "import importlib.util, sys\n"
        "for name in sys.argv[1:]:\n"
        "    print(__import__(name).VERSION if importlib.util.find_spec(name) else '-')"
    )
    return subprocess.check_output([report.python, "-c", code, *modules], text=True).split()


def test_requirements_of_greedw_do_not_constrain_the_command(host, index):
    install(host.site, "greedw_p2p", "0.8", ["numpy>=2.1"])
    install(host.site, "numpy", "2.4")
    index.add("numpy", "1.26.4")
    index.add("pandas", "2.2", ["numpy<2"])
    report = host.provide("pandas", declared=("numpy==1.26.4", "pandas"))
    assert (versions(report, "numpy", "pandas"), report.warnings) == (["1.26.4", "2.2"], ())


def test_dependency_gets_the_users_version_although_the_base_has_all_packages(host, index):
    install(host.site, "trainer", "1", ["tokens"])
    install(host.site, "tokens", "2")
    index.add("tokens", "1")
    assert host.provide("trainer==1", dependencies=["tokens==2"]).python == host.python
    assert versions(host.provide("trainer==1", dependencies=["tokens==1"]), "tokens") == ["1"]


def test_optional_package_is_installed_only_as_a_wheel_of_the_users_version(host, index):
    index.add("board", "1", ["proto"])
    for name in ("older", "proto", "trainer"):
        index.add(name, "1")
    index.add("proto", "2")
    index.add_source("source", "1", f"open({str(host.directory / 'built')!r}, 'w')")
    optional = ["absent==1", "board==1", "older==2", "proto==1", "source==1"]
    report = host.provide("trainer==1", optional=optional)
    assert versions(report, "board", "proto", "older", "source") == ["1", "1", "-", "-"]
    assert report.warnings == ()
    assert not (host.directory / "built").exists()
    index.requests.clear()
    assert host.provide("trainer==1", optional=optional).python == report.python
    assert index.requests == []
    declared = host.provide("trainer==1", optional=optional[:-1], declared=("source==1",))
    assert versions(declared, "source") == ["1"]


def test_environment_is_shared_only_if_it_has_no_other_projects_packages(host, index):
    for name in ("trainer", "logger"):
        index.add(name, "1")
    both = host.provide("trainer==1", optional=["logger==1"])
    assert host.provide("logger==1", optional=["trainer==1"]).python == both.python
    assert versions(host.provide("trainer==1"), "logger") == ["-"]


def test_outage_of_the_index_costs_the_optional_packages_only_once(host, index):
    install(host.site, "trainer", "1")
    index.add("board", "1")
    index.failing = ".whl"
    report = host.provide("trainer==1", optional=["board==1"])
    assert report.python == host.python
    assert report.change_times == ()
    assert "could not install the optional packages: uv:" in report.warnings[0]
    index.failing = None
    assert versions(host.provide("trainer==1", optional=["board==1"]), "board") == ["1"]


def test_failed_download_is_not_taken_for_an_impossible_version(host, index):
    for version in ("1", "2"):
        index.add("trainer", version)
    index.failing = "trainer-2"
    with pytest.raises(DataSetError, match="could not install the run's packages") as refusal:
        host.provide("trainer==2")
    assert "Repeat the command" in refusal.value.hint
    index.failing = None
    assert versions(host.provide("trainer==2"), "trainer") == ["2"]


def test_impossible_line_costs_only_itself_and_each_difference_is_named(host, index):
    index.add("trainer", "1", ["tokens", "zip"])
    index.add("pinned", "1")
    (index.directory / "unreadable").mkdir()
    (index.directory / "unreadable" / "unreadable-1.tar.gz").write_text("no archive")
    for name in ("tokens", "zip"):
        index.add(name, "1")
        index.add(name, "3")
    report = host.provide(
        "trainer",
        declared=("pywin32==306", "pinned==2", "unreadable"),
        contradicted=("pinned",),
        dependencies=["tokens==1", "zip==2"],
    )
    assert versions(report, "trainer", "pinned", "tokens") == ["1", "1", "1"]
    differing, missing = report.warnings
    assert differing == "has other versions: pinned 1 instead of 2, zip 1 instead of 2"
    assert missing.startswith(
        "lacks pywin32==306, unreadable. The first error was: uv: No solution"
    )


def test_pin_that_the_index_lacks_is_an_error_until_the_declaration_changes(host, index):
    index.add("pinned", "1")
    with pytest.raises(DataSetError, match="has pinned 1, but the project declares pinned==2"):
        host.provide("pinned==2", declared=("pinned==2",))
    assert versions(host.provide("pinned==2", declared=("pinned",)), "pinned") == ["1"]


def test_pin_on_a_host_without_permission_is_an_error_until_it_may_install(host, index):
    install(host.site, "pinned", "1")
    index.add("pinned", "2")
    with pytest.raises(DataSetError, match="declares pinned>=2") as refusal:
        host.provide("pinned==2", declared=("pinned>=2",), may_install=False)
    assert "greedw up --packages" in refusal.value.hint
    assert versions(host.provide("pinned==2", declared=("pinned>=2",)), "pinned") == ["2"]


def test_conflict_between_the_indexs_packages_makes_none_of_them_newer(host, index):
    index.add("trainer", "1", ["symbols"])
    index.add("symbols", "1", ["digits<2"])
    index.add("symbols", "2", ["digits"])
    index.add("digits", "1")
    index.add("digits", "2")
    report = host.provide("trainer==1", dependencies=["digits==2", "symbols==1"])
    assert report.warnings == ("has other versions: digits 1 instead of 2",)


def test_environment_that_pip_has_left_inconsistent_is_reproduced(host, index):
    index.add("vision", "2", ["numpy>=2"])
    index.add("numpy", "1")
    index.add("numpy", "2")
    report = host.provide("vision==2", "numpy==1", overrides=["numpy==1"])
    assert (versions(report, "vision", "numpy"), report.warnings) == (["2", "1"], ())


def test_package_from_a_url_is_not_installed_as_a_dependency(host, index):
    index.add("trainer", "1", ["private"])
    index.add("private", "99")
    assert versions(host.provide("trainer==1"), "private") == ["99"]
    index.requests.clear()
    assert versions(host.provide("trainer==1", unindexed=("private",)), "private") == ["-"]
    assert not any("private" in path for path in index.requests)


def test_outcome_holds_until_a_package_of_the_base_changes(host):
    os.utime(host.site, (1, 1))
    times = host.provide(may_install=False).change_times
    assert change_times_of(dict(times)) == times
    install(host.site, "trainer", "1")
    assert change_times_of(dict(times)) != times


def test_host_without_permission_installs_nothing_and_names_the_differences(host, index):
    install(host.site, "trainer", "1")
    report = host.provide(
        "trainer==2",
        declared=("more>1",),
        optional=["board==1"],
        python="==3.0.*",
        may_install=False,
    )
    python, differing, missing = report.warnings
    assert python.endswith("instead of 3.0")
    assert differing == "has other versions: trainer 1 instead of 2"
    assert missing.startswith("lacks more>1")
    assert "greedw up --packages" in missing
    with pytest.raises(DataSetError, match="no module named 'absent'") as refusal:
        host.provide("absent==1", may_install=False)
    assert refusal.value.cause is Cause.MISSING_PACKAGES
    assert index.requests == []
    assert not host.cache.exists()


def test_run_gets_the_projects_python_without_the_bases_packages(host, index):
    _, release = other_python()
    install(host.site, "own", "1")
    index.add("trainer", "1")
    report = host.provide("trainer==1", python=f"=={release}.*")
    printed = subprocess.check_output([report.python, "--version"], text=True)
    assert printed.startswith(f"Python {release}.")
    assert (versions(report, "trainer", "own"), report.warnings) == (["1", "-"], ())
    assert host.provide("trainer==1", python=f"=={release}.*").python == report.python
    needing_the_base = host.provide(python=f"=={release}.*", unknown=("own",))
    assert needing_the_base.python == host.python
    assert needing_the_base.warnings[0].endswith(f"instead of {release}")


def test_python_that_the_host_cannot_get_is_named_and_replaced_with_its_own(host, index):
    index.add("trainer", "1")
    report = host.provide("trainer==1", python="==3.99.*")
    assert versions(report, "trainer") == ["1"]
    assert report.warnings[0].endswith("instead of 3.99")
    assert "Install that Python there" in report.warnings[1]


def test_base_keeps_its_pytorch_unless_the_declaration_excludes_it(host, index):
    install(host.site, "torch", "2.9+cpu")
    index.add("torch", "2.7")
    index.add("torchvision", "0.22", ["torch==2.7"])
    kept = host.provide("torch==2.7", optional=["torchvision==0.22"])
    assert versions(kept, "torch", "torchvision") == ["2.9+cpu", "-"]
    assert kept.warnings == ("has other versions: torch 2.9+cpu instead of 2.7",)
    replaced = host.provide("torch", declared=("torch<2.8",), optional=["torchvision==0.22"])
    assert (versions(replaced, "torch", "torchvision"), replaced.warnings) == (["2.7", "0.22"], ())
    assert replaced.frameworks == ("torch",)


def test_cpu_build_beside_a_gpu_is_replaced_if_an_index_has_another(host, index):
    install(host.site, "torch", "2.11+cpu")
    host.gpus = 86, 86, 580
    assert host.provide("torch").python == host.python
    index.requests.clear()
    assert "the project's PyTorch" in host.provide("torch").warnings[0]
    assert index.requests == []
    index.add("torch", "2.11")
    assert versions(host.provide("torch==2.11"), "torch") == ["2.11"]


def test_extension_gets_the_pytorch_of_its_own_index_if_that_suits_the_gpu(host, index):
    install(host.site, "torch", "2.13.0+cu126")
    index.add("torch", "2.13.0")
    index.add("server", "1", ["torch==2.13.0"])
    index.add("trainer", "1", ["torch>=2"])
    host.gpus = 89, 89, 580
    assert versions(host.provide("trainer"), "torch") == ["2.13.0+cu126"]
    report = host.provide("server")
    assert (versions(report, "torch", "server"), report.warnings) == (["2.13.0", "1"], ())
    host.gpus = 89, 89, 575
    assert versions(host.provide("server"), "torch") == ["2.13.0+cu126"]


def test_environment_from_before_the_driver_is_not_used_with_it(host, index):
    index.add("torch", "2.13.0")
    without_driver = host.provide("torch")
    host.gpus = 89, 89, 580
    assert host.provide("torch").python != without_driver.python


def test_default_pytorch_is_not_installed_for_a_gpu_that_it_does_not_suit(host, index):
    index.add("torch", "2.14")
    host.gpus = 61, 61, 570
    with pytest.raises(DataSetError, match=r"download\.pytorch\.org/whl/cu126"):
        host.provide("torch==2.14")
    assert list(host.cache.glob("[!.]*")) == []


def test_jax_gets_its_plugin_on_a_gpu_host_also_as_a_dependency(host, index):
    index.add("plugin", "1")
    index.add("jax", "0.6", extras={"cuda12": ["plugin"]})
    index.add("flax", "1", ["jax"])
    assert versions(host.provide(declared=("flax", "jax[cuda12]")), "jax", "plugin") == ["0.6", "-"]
    host.gpus = 86, 86, 580
    index.failing, index.failure = "plugin", 403
    assert versions(host.provide(declared=("flax",)), "plugin") == ["-"]
    index.failing = None
    for declared in (("flax",), ("flax", "jax[cuda12]")):
        report = host.provide(declared=declared)
        assert (versions(report, "plugin"), report.frameworks) == (["1"], ("jax",))


def test_frameworks_are_those_that_the_command_most_probably_uses(host):
    for name in ("torch", "jax", "keras", "plain"):
        install(host.site, name, "1")
    install(host.site, "lightning", "1", ["torch"])

    def frameworks(*imported, **fields):
        return host.provide(*imported, may_install=False, **fields).frameworks

    assert frameworks("plain", optional=["jax==1"]) == ()
    assert frameworks("lightning", declared=("jax",)) == ("torch",)
    assert frameworks("keras", optional=["jax==1"]) == ("jax",)

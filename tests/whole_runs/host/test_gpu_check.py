"""The check of a whole run's GPU, with stand-ins for the frameworks and for the driver."""

import ast
import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.whole_runs.host import gpu_check
from greedw_daemon.whole_runs.host.gpu_check import RepeatedGpuCheck, prepare_gpu_check
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.programs import gpu_probe
from greedw_p2p.compute.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.record import pack

HANG_S = 60
STATE = """
import ast, os, time
from types import SimpleNamespace as Space
with open(os.environ["MACHINE"]) as file:
    state = ast.literal_eval(file.read())
"""
DRIVER = f"""{STATE}
import ctypes
def load(name, own=ctypes.CDLL, **options):
    if name != "libcuda.so.1":
        return own(name, **options)
    def version(pointer):
        pointer.contents.value = state.get("driver", 13000)
    return Space(cuInit=lambda _: state.get("error", 0), cuDriverGetVersion=version)
ctypes.CDLL = load
"""
TORCH = f"""{STATE}
with open(os.environ["MACHINE"] + ".imports", "a") as file:
    file.write("x")
exec(state.get("code", ""))
__version__ = "2.9.0"
version = Space(cuda=state.get("cuda", "13.0"))
backends = Space(cuda=Space(is_built=lambda: bool(version.cuda)))
cuda = Space(
    is_available=lambda: not state.keys() & {{"cuda", "error", "driver"}},
    get_device_capability=lambda: state.get("capability", (8, 9)),
    get_arch_list=lambda: state.get("kernels", ["sm_75", "sm_86", "sm_90a"]),
)
"""
TENSORFLOW = f"""{STATE}
config = Space(list_physical_devices=lambda _: state.get("devices", []))
is_built = lambda: state.get("cuda", True)
test = Space(is_built_with_gpu_support=is_built, is_built_with_cuda=is_built)
sysconfig = Space(get_build_info=lambda: {{"cuda_version": "12.5.1"}})
"""
NVIDIA_SMI = "#!/bin/sh\ncase $1 in *uuid) echo GPU-a;; esac\n"


class Host:
    """A machine's packages, the state of its GPU, and an unpacked command."""

    def __init__(self, path):
        self.path, self.packages, self.program = path, path / "packages", path / "program/files"
        self.output = path / "stderr"
        self.variables = {"PYTHONPATH": str(self.packages), "MACHINE": str(path / "machine")}
        self.program.mkdir(parents=True)
        self.install("sitecustomize.py", DRIVER)
        self.install("torch.py", TORCH)
        self.install("tensorflow.py", TENSORFLOW)
        self.install("jax.py", "raise SystemExit('JAX would allocate most of the memory')")
        (self.packages / "__pycache__").mkdir()
        self.set()
        self.submit("torch")

    def install(self, name, source=""):
        (self.packages / name).parent.mkdir(parents=True, exist_ok=True)
        (self.packages / name).write_text(source)

    def set(self, **state):
        (self.path / "machine").write_text(repr(state))

    def submit(self, *frameworks, **variables):
        self.frameworks = frameworks
        launch = LaunchSettings(variables={name: one.encode() for name, one in variables.items()})
        (self.program / LAUNCH_FILE).write_bytes(pack(launch))

    def prepare(self, device="auto"):
        resources = WorkerResources(device=device)
        warning = asyncio.run(
            prepare_gpu_check(self.path, self.program, resources, self.frameworks)
        )
        self.output.write_text(warning)
        return warning

    def start(self, timeout_s=HANG_S):
        """Return the supervisor's line for the output, and its closing warning."""
        check = RepeatedGpuCheck(self.path, self.program, self.output)
        return check.finish(timeout_s), check.warning

    @property
    def imports(self):
        path = self.path / "machine.imports"
        return len(path.read_text()) if path.exists() else 0


@pytest.fixture
def host(tmp_path, monkeypatch):
    found = Host(tmp_path)
    for name, value in found.variables.items():
        monkeypatch.setenv(name, value)
    for name in gpu_check._VARIABLES[:-1]:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(gpu_check, "uses_gpu", lambda device, _: device != "cpu")
    monkeypatch.setattr(gpu_check, "isolate_gpu", lambda device, _: (device, {}))
    return found


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("framework", "state", "cause", "remedy"),
    [
        ("torch", {"cuda": None}, "PyTorch has no CUDA support", "with a GPU build"),
        ("torch", {"driver": 12040}, "too old for PyTorch with CUDA 13.0", "Update the NVIDIA"),
        ("torch", {"capability": (6, 1)}, "no kernels for compute capability 6.1", "older CUDA"),
        ("torch", {"capability": (8, 0)}, "no kernels for compute capability 8.0", "older CUDA"),
        ("torch", {"capability": (12, 0)}, "no kernels for compute capability 12.0", "newer CUDA"),
        ("torch", {"error": 999}, "error 999", "sudo modprobe nvidia_uvm"),
        ("torch", {"error": 803}, "error 803", "Reboot"),
        ("jax", {}, "JAX has no GPU plug-in", "jax[cuda12]"),
        ("tensorflow", {}, "cannot load its CUDA libraries", "tensorflow[and-cuda]"),
        ("tensorflow", {"cuda": False}, "CPU build", "tensorflow[and-cuda]"),
        ("tensorflow", {"error": 999}, "error 999", "sudo modprobe nvidia_uvm"),
    ],
)
def test_warning_has_the_cause_and_the_remedy(host, framework, state, cause, remedy):
    host.submit(framework)
    host.set(**state)
    warning = host.prepare()
    assert warning.startswith("cannot use its GPU: ")
    assert cause in warning
    assert remedy in warning


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("framework", "state"),
    [
        ("torch", {}),
        ("torch", {"capability": (12, 0), "kernels": ["sm_90", "compute_90"]}),
        ("tensorflow", {"devices": ["GPU:0"]}),
    ],
)
def test_usable_gpu_gets_no_warning(host, framework, state):
    host.submit(framework)
    host.set(**state)
    assert (host.prepare(), host.start()) == ("", ("", ""))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("name", "value"), [("JAX_PLATFORMS", "cpu"), ("CUDA_VISIBLE_DEVICES", "")]
)
def test_variable_of_the_run_is_named(host, name, value):
    host.submit("jax", **{name: value})
    assert f"the run has {name}={value!r}" in host.prepare()


@pytest.mark.slow
def test_installed_plug_in_ends_the_warning_and_jax_is_never_imported(host):
    host.submit("jax")
    assert "no GPU plug-in" in host.prepare()
    host.install("jax_plugins/xla_cuda13/__init__.py")
    os.utime(host.packages, (1, 1))  # a coarse clock could hide the change
    assert (host.prepare(), host.start()) == ("", ("", ""))
    host.set(driver=12040)
    assert "too old for JAX with CUDA 13" in host.start()[0]


def test_run_without_a_gpu_or_a_framework_gets_no_probe(host):
    host.set(cuda=None)
    assert (host.prepare("cpu"), host.start()) == ("", ("", ""))
    host.submit()
    assert (host.prepare(), host.start(), host.imports) == ("", ("", ""), 0)
    host.submit("torch")
    assert "PyTorch" in host.prepare()


def test_result_is_remembered_and_the_output_gets_its_warning_once(host):
    host.set(cuda=None)
    warning = host.prepare()
    assert (host.prepare(), host.imports) == (warning, 1)
    assert (host.start(), host.imports) == (("", f"the host {warning}"), 2)


@pytest.mark.slow
def test_fault_after_a_suspend_is_found_at_the_start_and_forgotten_after_its_repair(host):
    assert host.prepare() == ""
    host.set(error=999)
    assert host.prepare() == ""
    line, closing = host.start()
    assert "error 999" in closing
    assert line == f"warning: {closing}"
    assert "error 999" in host.prepare()
    host.set()
    line, closing = host.start()
    assert (line.startswith("note: the warning about the GPU is outdated"), closing) == (True, "")
    host.set(error=999)
    host.start()
    host.set()
    assert host.prepare() == ""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("code", "timeout_s", "failure"),
    [
        ("raise OSError('no libcudnn')", HANG_S, "OSError: no libcudnn"),
        ("os.kill(os.getpid(), 15)", HANG_S, "SIGTERM"),
        ("os._exit(0)", HANG_S, "exit status 0"),
        ("time.sleep(600)", 0, "has not ended in time"),
    ],
)
def test_failed_probe_is_unknown(host, monkeypatch, code, timeout_s, failure):
    monkeypatch.setattr(gpu_check, "_PREPARATION_S_MAX", timeout_s)
    host.set(code=code)
    assert host.prepare() == ""
    with monkeypatch.context() as patch:
        patch.setattr(gpu_check, "_Probe", lambda _: pytest.fail("each run waits for the probe"))
        assert host.prepare() == ""
    line, closing = host.start(timeout_s)
    assert closing.startswith("the host could not test its GPU: ")
    assert failure in closing
    assert line == f"warning: {closing}"


def test_probe_ignores_the_working_directory_and_a_damaged_memory(host, monkeypatch):
    (host.program / "json.py").write_text("raise SystemExit(1)")
    (host.path / "gpu-checks").write_bytes(b"damaged")
    monkeypatch.chdir(host.program)
    host.set(cuda=None)
    assert "no CUDA support" in host.prepare()


def test_probe_needs_only_the_standard_library_of_python_3_8():
    nodes = list(ast.walk(ast.parse(Path(gpu_probe.__file__).read_text(), feature_version=(3, 8))))
    modules = {one.module for one in nodes if isinstance(one, ast.ImportFrom)}
    modules |= {name.name for one in nodes if isinstance(one, ast.Import) for name in one.names}
    assert {name.partition(".")[0] for name in modules} <= sys.stdlib_module_names


@pytest.mark.slow
def test_user_is_warned_of_a_gpu_that_fails_later_even_if_the_command_is_killed(
    own_office, tmp_path
):
    pytest.importorskip("torch")  # the laptop lists it as a package of the project
    host = Host(tmp_path / "host")
    host.install("nvidia-smi", NVIDIA_SMI)
    (host.packages / "nvidia-smi").chmod(0o755)
    Path("train.py").write_text(f"import torch\n{Path('train.py').read_text()}")
    path = f"{host.packages}{os.pathsep}{os.environ['PATH']}"
    office = own_office(popen=subprocess.Popen, PATH=path, **host.variables)

    done = office.run("pass")
    assert (done.code, "GPU:" in done.err) == (0, False)
    host.set(error=999)
    done = office.run("os.kill(os.getpid(), 9)")
    assert "warning: the host cannot use its GPU: CUDA fails to start" in done.err
    assert "lack of memory; the host cannot use its GPU: CUDA fails to start" in done.err
    done = office.run("pass")
    assert done.code == 0
    assert done.err.count("warning: desk cannot use its GPU") == 1
    assert done.err.count("warning: the host cannot use its GPU") == 1
    done = office.run("pass", on="any")
    assert done.code == 0
    assert re.search(r"skipped \w+: it cannot use its GPU: CUDA fails to start", done.err)

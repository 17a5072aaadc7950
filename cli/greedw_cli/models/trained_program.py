"""Run the user's program that trained a local checkpoint, in a subprocess."""

import contextlib
import functools
import mmap
import os
import re
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import msgspec
import typer

from greedw_cli.console import print_stderr
from greedw_cli.isolation import configured_device, daemon_environment, run_isolated
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint, running_jobs
from greedw_cli.models.interpreter_choice import training_interpreter
from greedw_daemon.configuration.program_permission import SETTING, ProgramPolicy
from greedw_daemon.configuration.settings import collect_raw_settings, parse_device
from greedw_daemon.configuration.sources import RawSetting
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.datasets.program_data import ProgramData, restore_stored_files
from greedw_daemon.programs.files import ProgramFiles
from greedw_daemon.store.local import LocalStore
from greedw_daemon.system.system_calls import MFD_CLOEXEC, memfd_create
from greedw_daemon.worker.process.script_isolation import (
    make_writes_private,
    refuse_visible_project,
)
from greedw_p2p.compute.shipping.launch import original_projects
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.data.paths import path_of
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.description.progress import JobState
from greedw_p2p.errors import CheckpointError, ConfigError, DaemonError, DataSetError, GreedwError
from greedw_p2p.ids import ContentDigest

if TYPE_CHECKING:
    from greedw_p2p.loading.inference.trained import TrainedProgram

_CALL_TIMEOUT_S: Final = 2.0

_DATA_IS_GONE: Final = (
    "some data files of the program are not stored on this machine, so the program runs without "
    "them"
)

_HIDDEN_GPUS: Final = {"CUDA_VISIBLE_DEVICES": ""}
"""Environment that hides CUDA GPUs, even from a program that selects its own device."""

DeviceOption = Annotated[
    str | None,
    typer.Option(
        "--device",
        metavar="DEVICE",
        show_default=False,
        description=(
            "The device for your PyTorch program, such as cpu or cuda:0. Default: the CPU while a "
            "job trains a program, and otherwise the daemon's device."
        ),
    ),
]


class ProgramRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to run a program; ``program`` is a modified file, or empty for the job's.

    ``checkpoint`` is the descriptor of a memory file: ``state_bytes`` of state, then the job as
    MessagePack. A path would not work, because a running job removes its older checkpoints.
    ``device`` replaces the daemon's setting unless it is empty.
    """

    state_dir: str
    allowed: bool
    checkpoint: int
    state_bytes: int
    program: str = ""
    device: str = ""
    digest: str = ""
    """The stored program's digest in hexadecimal."""

    own_weights: int | None = None
    """The descriptor of a script's own weights, which replace the state."""

    job: str = ""


class ProgramResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The subprocess's response; if ``error`` is set, it carries no result."""

    error: str = ""
    hint: str = ""


ResponseT = TypeVar("ResponseT", bound=ProgramResponse)


@contextlib.contextmanager
def request_fields(
    state_dir: Path, loaded: LoadedCheckpoint, device: str | None
) -> Generator[dict[str, Any]]:
    """Yield the fields common to all requests; the checkpoint descriptor is open meanwhile.

    Raises:
        CheckpointError: there is not enough memory for a copy of the state.
        ConfigError: ``device`` is invalid.
    """
    device = "" if device is None else parse_device(RawSetting(device, "--device", "--device"))
    setting = collect_raw_settings({"state-dir": str(state_dir)})[SETTING]
    allowed = setting is not None and setting.text == ProgramPolicy.MEMBERS
    with contextlib.suppress(
        DaemonError
    ):  # ask the daemon, whose command line may override the settings
        client = ControlClient(state_dir, _CALL_TIMEOUT_S, starting_s=0)
        allowed = client.send(calls.UpdatePermissions()).programs is ProgramPolicy.MEMBERS
    program = loaded.job.spec.program
    own_weights = loaded.snapshot if loaded.stored is None else None
    with contextlib.ExitStack() as stack:
        try:
            file = stack.enter_context(open(memfd_create("checkpoint", MFD_CLOEXEC), "wb", 0))
            with open(file.fileno(), "wb", closefd=False) as buffered:
                buffered.writelines((loaded.state, msgspec.msgpack.encode(loaded.job)))
        except OSError as error:
            reason = f"the checkpoint cannot be passed to the program: {error.strerror}"
            raise CheckpointError(reason) from error
        yield {
            "state_dir": str(state_dir),
            "allowed": allowed,
            "checkpoint": file.fileno(),
            "state_bytes": len(loaded.state),
            "device": device,
            "digest": "" if program is None else program.digest.hex(),
            "own_weights": None if own_weights is None else own_weights.descriptor,
            "job": loaded.job.spec.id,
        }


def _credentials(state_dir: Path, digest: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return this shell's values of a program's credentials, if it was submitted here."""
    files, program = (
        ProgramFiles(state_dir, "", lambda: False),
        ContentDigest(bytes.fromhex(digest)),
    )
    names = files.credential_names(program)
    values = {n: os.environ[n] for n in names if n in os.environ and files.is_local(program)}
    if missing := [name for name in names if name not in values and name not in environment]:
        print_stderr(
            f"note: the job had {', '.join(missing)}, which greedw does not store. If the program "
            "needs it, export it and repeat this command on the submitting machine"
        )
    return values


def run_request(
    module: str, request: ProgramRequest, kind: type[ResponseT], pass_fds: Sequence[int]
) -> ResponseT:
    """Run a module on a request, passing it file descriptors, and return its response.

    If the command runs as root, a stored program runs as the owner of the state directory. A
    program file that is given on the command line runs as root.

    While a job trains a program, a request without a device runs on the CPU, because a second model
    on the GPU could make the job run out of memory.

    Raises:
        DataSetError: the program is not permitted to run on this machine, or fails.
    """
    state_dir = Path(request.state_dir)
    owner = None if request.program else state_dir
    pass_fds = (request.checkpoint, *pass_fds)
    if request.own_weights is not None:
        pass_fds = (request.own_weights, *pass_fds)
    environment = daemon_environment(state_dir, as_owner=owner is not None) or os.environ
    environment = {**environment, **_credentials(state_dir, request.digest, environment)}
    avoids_gpu = not request.device and PROGRAM in running_jobs(state_dir).values()
    if avoids_gpu:
        request = msgspec.structs.replace(request, device="cpu")
        environment = {**environment, **_HIDDEN_GPUS}
    files = ProgramFiles(state_dir, "", lambda: False)
    encoded = run_isolated(
        module,
        request,
        pass_fds=pass_fds,
        owner=owner,
        state_dir=state_dir,
        environment=environment,
        variables=files.launch_settings(ContentDigest(bytes.fromhex(request.digest))).variables,
        python=training_interpreter(
            state_dir, request.job, request.digest, is_stored=not request.program
        ),
    )
    response = msgspec.json.decode(encoded, type=kind)
    if response.error:
        hint = response.hint
        if avoids_gpu and re.search(r"CUDA|GPU|device", response.error):
            hint = (
                "a job is running, so the program ran on the CPU; to use a GPU, add --device auto"
            )
        raise DataSetError(response.error, hint=hint)
    return response


def catch_errors(work: Callable[[], ResponseT], kind: type[ResponseT]) -> ResponseT:
    """Return the result of ``work``, or a response that describes its error."""
    try:
        return work()
    except GreedwError as error:
        return kind(error=str(error), hint=error.hint if isinstance(error, ConfigError) else "")
    except OSError as error:
        return kind(error=f"the result cannot be written: {error.strerror}")


def trained_program_of(request: ProgramRequest, output: Path | None = None) -> "TrainedProgram":
    """Memory-map the checkpoint that the parent command has loaded.

    Once the program runs, the process's writes outside the directory ``output`` are private.

    Raises:
        GreedwError: the program must run, but is missing or not permitted on this machine.
    """
    # Imported lazily: the parent command does not need numpy.
    import numpy as np  # noqa: PLC0415

    from greedw_p2p.compute.programs.host import ProgramHost  # noqa: PLC0415
    from greedw_p2p.loading.inference.trained import TrainedProgram  # noqa: PLC0415

    host = ProgramHost(request.device or configured_device())
    content = mmap.mmap(request.checkpoint, 0, access=mmap.ACCESS_COPY)
    job = msgspec.msgpack.decode(content[request.state_bytes :], type=JobState)
    files = ProgramFiles(Path(request.state_dir), "this machine", lambda: request.allowed)
    settings, path = job.spec.program, str(path_of(request.program))

    @functools.cache
    def prepare() -> None:
        try:
            program = files.extract(digest := files.check(job.spec))
            if program.manifest and not request.program:
                store = LocalStore(Path(request.state_dir))
                data = ProgramData(digest, program.manifest, program.directory)
                if not restore_stored_files(store, data):
                    host.warn(_DATA_IS_GONE)
        except DataSetError:
            if not request.program:
                raise
        _protect_project(request, Path(path), output)

    if settings is not None and (
        not request.program or files.read_packed(settings.digest) is not None
    ):
        path = files.main_path(settings.digest)
    state = np.frombuffer(content, np.uint8, request.state_bytes)
    return TrainedProgram(
        msgspec.structs.replace(job.spec, data_dir=path),
        state,
        job.next_round,
        prepare,
        host,
        None if request.own_weights is None else Snapshot(os.dup(request.own_weights)),
    )


def _protect_project(request: ProgramRequest, main: Path, output: Path | None) -> None:
    """Make this process's writes private; raises DataSetError if a script's would not be."""
    projects = original_projects(main.parent)
    if request.program:
        projects.append(str(path_of(request.program).parent))
    writable = [request.state_dir] if output is None else [request.state_dir, str(output)]
    is_complete = make_writes_private(projects, writable)
    if not is_complete and main.name == SCRIPT_FILE and not request.program:
        refuse_visible_project(main.parent)

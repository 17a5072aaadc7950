"""The stored record of one ``greedw run``. ``run_events.py`` has its changes."""

import json
import shlex
from typing import Any, Final

import msgspec

from greedw_p2p.cluster.log.history import OwnSteps, RankStatus
from greedw_p2p.cluster.ranks.records import RankOptions
from greedw_p2p.compute.shipping.secret_values import masked_command
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.record import Record

_NEUTRAL_OPTIONS: Final = frozenset({"fastest", "without", "named"})
"""The options that leave it to greedw where a step is computed."""


class Hosting(Record, frozen=True):
    """The placement of a script that this machine runs as the command of a whole run.

    Attributes:
        submitter: the name of the whole run's origin.
        command_line: the user's command, without credentials.
        machines: the names of ``--on``, beginning with the host.
        nodes: the ids of those machines. The host adds those of their further GPUs.
        excluded: the ids of the nodes of ``--without``.
        places: the directories with the copies of the sent paths outside the project.
    """

    submitter: str
    command_line: str
    machines: tuple[str, ...]
    nodes: tuple[NodeId, ...]
    excluded: tuple[NodeId, ...]
    places: tuple[bytes, ...] = ()


class RunRecord(Record, frozen=True):
    """A command line and its progress. Paths and arguments are bytes, as they need not be UTF-8.

    ``environment`` has the variables that the script reads, for a restart from another shell.
    ``recipe_summary`` is the packed ``RecipeSummary`` that was submitted. ``resume_step`` and
    ``resume_path`` are the script's newest ``ResumePoint``. ``exit_code`` is None until the script
    has ended. ``shared`` is the directory that outlasts the cluster of a Slurm job, and otherwise
    empty.

    ``job`` is the job that the script last followed. ``request`` is its submission as JSON, and
    ``program`` the digest of the submitted files. A script that ``has_failed`` has ended with an
    error, and can be resumed. ``waits_for`` and ``lost_after`` are as in ``RunSummary``.

    ``python_arguments`` is ``command`` as arguments of the interpreter, and is empty for another
    program. Version 0.3 ran only files, and recorded none. ``search_paths`` has ``PATH`` and
    ``PYTHONPATH``. ``entry`` names the script or module that has made the training call.

    ``results_end`` is the ``result_offset`` for a further job. A script that ``has_trained_again``
    has made a second training call, and a restart repeats it from its beginning.
    """

    directory: bytes
    command: tuple[bytes, ...]
    seed: int
    extra: tuple[bytes, ...] = ()
    variables: tuple[bytes, ...] = ()
    keep_every: int = 0
    micro_batch: int | None = None
    together: bool = False
    without: tuple[str, ...] = ()
    environment: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    job: str = ""
    recipe_summary: bytes = b""
    resume_step: int = 0
    resume_path: bytes = b""
    exit_code: int | None = None
    shared: bytes = b""
    fastest: bool = False
    local_steps: int | None = None
    name: str = ""
    started_s: int = 0
    interpreter: bytes = b""
    request: bytes = b""
    program: str = ""
    has_failed: bool = False
    waits_for: str = ""
    lost_after: int | None = None
    python_arguments: tuple[bytes, ...] | None = None
    search_paths: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    entry: bytes = b""
    options: bytes = b""
    results_end: int = 0
    has_trained_again: bool = False
    credentials: tuple[str, ...] = ()
    """The names of the script's secret variables. A restart takes their values from its shell."""

    ignores_checks: bool = False
    ranks: RankOptions | None = None
    rank_status: RankStatus | None = None
    """The options of a run with ranks, and its status from the daemon's acceptance on."""

    own_steps: OwnSteps | None = None
    own_job: str | None = None
    """These two are as in ``RunSummary``."""

    own_points: tuple[tuple[int, bytes], ...] = ()
    """The steps after which members could start ``own_job``, with their restart checkpoints."""

    hosting: Hosting | None = None
    start_variables: dict[str, bytes] | None = None
    """The shell's ``START_VARIABLES``. Until version 0.8, each script had the hash seed 0."""

    masked_line: str | None = None
    """The command without the credentials that its shell knows. Version 0.8 recorded none."""

    is_check: bool | None = None
    """Whether ``greedw check`` has started the script. Such a run ends with a forecast."""

    def packed(self) -> bytes:
        """Return the file's content, without its last fields if they are None.

        An earlier release's command can stay attached during an upgrade, and would refuse them.
        """
        fields = list(msgspec.structs.astuple(self))
        while fields[-1] is None:
            fields.pop()
        return msgspec.msgpack.encode(fields)

    @property
    def job_options(self) -> dict[str, Any]:
        """The fields of ``JobRequest`` that the user has chosen for the run's jobs."""
        if self.hosting is None:
            return self.given_options
        return self.given_options | {"without": self.hosting.excluded, "named": self.named}

    @property
    def named(self) -> tuple[NodeId, ...]:
        """The only nodes that may take part; empty for all."""
        return () if self.hosting is None else self.hosting.nodes

    @property
    def given_options(self) -> dict[str, Any]:
        """The given fields of ``JobOptions``. Version 0.3 stored each in a field of this record."""
        names = "micro_batch", "together", "without", "fastest", "local_steps"
        return json.loads(self.options) if self.options else {n: getattr(self, n) for n in names}

    @property
    def prefers_own_steps(self) -> bool:
        """Whether the script computes its own steps unless a job is faster."""
        given = {name for name, value in self.job_options.items() if value}
        return given <= _NEUTRAL_OPTIONS and not self.shared

    @property
    def survives_failures(self) -> bool:
        """Whether the script continues alone after a failure of greedw."""
        options = self.given_options
        is_placed = options.get("together") or options.get("without")
        return not (is_placed or self.shared) and self.ranks is None

    def needs_early_worker(self, processors: int) -> bool:
        """Return whether this machine's worker imports its libraries during the script's set-up.

        That helps a script that waits for its job. With ``--fastest``, only the set-up shows
        whether it will, so the imports must not compete with the script and the daemon.
        """
        is_fastest = bool(self.job_options.get("fastest"))
        return not self.prefers_own_steps or (is_fastest and processors > 2)

    @property
    def id(self) -> JobId:
        """The run's id. A record of version 0.3.0 has no ``name``, and no id without a job."""
        return JobId(self.name or self.job)

    @property
    def command_line(self) -> str:
        """The script and its arguments, for its user's terminal."""
        return shlex.join(word.decode(errors="backslashreplace") for word in self.command)

    @property
    def public_line(self) -> str:
        """The command without credentials, for the listings of all machines."""
        if self.hosting is not None:
            return self.hosting.command_line
        return self.masked_line or masked_command(self.command_line)

"""The records from which a rank's command and its processes start."""

import msgspec

from greedw_cli.scripts.rank_start.orders import ScriptLaunches
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.record import Record


class RankCommand(Record, frozen=True):
    """A program's ``SCRIPT_FILE``. The command's words are the arguments of its launch settings.

    ``versions`` has the ``version_of`` each file that is sent. ``accelerate_defaults`` is the
    user's default configuration of Accelerate, or empty. With ``launches``, the ranks above 0
    wait for the orders of rank 0.
    """

    is_python: bool
    search_path: tuple[bytes, ...]
    console_scripts: dict[bytes, bytes]
    shell_scripts: tuple[bytes, ...]
    home: bytes
    versions: bytes
    accelerate_defaults: bytes
    launches: ScriptLaunches | None = None


class HookSettings(Record, frozen=True):
    """The settings of a rank's processes.

    Attributes:
        modules: as in ``FileLayout``, but with absolute paths; likewise ``import_path``.
        accelerate_defaults: on a member, the place for the user's configuration of Accelerate.
        gpu_variables: the variables that select the rank's GPU, before a shell can change them.
        variable_hashes: with ``launches``, the ``hash_of_value`` of each variable at the start.
        working: the command's directory on the user's machine.
    """

    rank: RankSettings
    shared: tuple[bytes, ...] = ()
    modules: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    import_path: tuple[bytes, ...] = ()
    accelerate_defaults: bytes = b""
    gpu_variables: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    launches: ScriptLaunches | None = None
    variable_hashes: dict[bytes, int] = msgspec.field(default_factory=dict[bytes, int])
    working: bytes = b""

"""Lab profiles: machine speeds and link bandwidths, built in or from a JSON or TOML file.

    about = "two fast machines, two slow ones, on links that change"
    nodes = [{ count = 2, up_mbit = 200 }, { count = 2, slow = 4, up_mbit = 50, down_mbit = 100 }]
    changes = { every_s = 60, seed = 1, mbit = [20, 200] }

If a lab has more nodes than its profile, the profile's nodes are repeated cyclically.
"""

import os
import tomllib
from collections.abc import Mapping, Sequence
from itertools import cycle, islice
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from greedw_daemon.emulation.conditions import MBIT_MAX, MBIT_MIN, SLOWDOWN_MAX, NodeConditions
from greedw_p2p.errors import ConfigError


class MachineGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A group of ``count`` identical machines. A bandwidth of 0 means no limit."""

    count: int = 1
    slow: float = 1.0
    """Compute slowdown relative to a full-speed machine."""

    up_mbit: float = 0.0
    down_mbit: float | None = None
    """Defaults to ``up_mbit``."""

    def conditions(self) -> list[NodeConditions]:
        """Return the conditions of each machine in the group.

        Raises:
            ValueError: a value is out of range.
        """
        if not 1 <= self.count <= 1000:
            raise ValueError("count must be from 1 to 1000")
        down = self.up_mbit if self.down_mbit is None else self.down_mbit
        return [validate_conditions(NodeConditions(self.up_mbit, down, self.slow))] * self.count


class ChangingLinks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Schedule that periodically resamples every node's bandwidth from the range ``mbit``."""

    mbit: tuple[float, float]
    every_s: float = 60.0
    seed: int = 1

    def bandwidths(self, number: int, names: Sequence[str]) -> dict[str, float]:
        """Return the bandwidths for interval ``number``, drawn from a log-uniform distribution.

        For example, in a range of 10 to 1000 Mbit/s, half of the values are below 100.
        """
        rng = Random(f"{self.seed}/{number}")  # noqa: S311 - not used for cryptography
        low, high = self.mbit
        return {name: round(low * (high / low) ** rng.random(), 1) for name in names}


class LabProfile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A lab's machines, their links, and an optional schedule of bandwidth changes."""

    nodes: tuple[MachineGroup, ...]
    about: str = ""
    changes: ChangingLinks | None = None

    def conditions(self, names: Sequence[str]) -> dict[str, NodeConditions]:
        """Return the initial conditions of the named nodes.

        Raises:
            ValueError: a value is out of range.
        """
        kinds = [kind for machines in self.nodes for kind in machines.conditions()]
        if not kinds:
            raise ValueError("nodes must contain at least one machine")
        found = dict(zip(names, islice(cycle(kinds), len(names)), strict=True))
        return found if self.changes is None else self.resampled(found, 0)

    def resampled(
        self, nodes: Mapping[str, NodeConditions], number: int
    ) -> dict[str, NodeConditions]:
        """Return the nodes' conditions with the bandwidths drawn for interval ``number``."""
        assert self.changes is not None
        bandwidths = self.changes.bandwidths(number, list(nodes))
        return {
            name: NodeConditions(bandwidths[name], bandwidths[name], node.slowdown)
            for name, node in nodes.items()
        }


PROFILES: Final[dict[str, LabProfile]] = {
    "equal": LabProfile(
        about="identical machines on 200 Mbit/s links", nodes=(MachineGroup(up_mbit=200.0),)
    ),
    "heterogeneous-machines": LabProfile(
        about="relative speeds 1, 1, 0.5 and 0.25 on 200 Mbit/s links",
        nodes=(
            MachineGroup(count=2, up_mbit=200.0),
            MachineGroup(slow=2.0, up_mbit=200.0),
            MachineGroup(slow=4.0, up_mbit=200.0),
        ),
    ),
    "changing-network": LabProfile(
        about="identical machines on links that change every minute between 20 and 200 Mbit/s",
        nodes=(MachineGroup(),),
        changes=ChangingLinks(mbit=(20.0, 200.0)),
    ),
}


def load_profile(name: str) -> LabProfile:
    """Return the built-in profile ``name``, or else load the file at that path.

    Raises:
        ConfigError: no such profile or file exists, or the file is unreadable or invalid.
    """
    if name in PROFILES:
        return PROFILES[name]
    path = Path(name).expanduser()
    try:
        text = path.read_text(encoding="utf-8")
        document = tomllib.loads(text) if path.suffix == ".toml" else msgspec.json.decode(text)
        profile = msgspec.convert(document, LabProfile)
        _validate_profile(profile)
    except FileNotFoundError as error:
        hint = f"profiles: {', '.join(PROFILES)}"
        raise ConfigError(f"there is no profile or file named {name!r}", hint=hint) from error
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        raise ConfigError(f"{path} cannot be read: {reason}") from error
    except (ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(f"{path}: {error}") from error
    return profile


def validate_conditions(node: NodeConditions) -> NodeConditions:
    """Validate the conditions and return them.

    Raises:
        ValueError: a value is out of range.
    """
    for bandwidth in (node.up_mbit, node.down_mbit):
        if bandwidth and not MBIT_MIN <= bandwidth <= MBIT_MAX:
            raise ValueError(
                f"the bandwidth must be 0 (no limit) or from {MBIT_MIN:g} to {MBIT_MAX:g} Mbit/s"
            )
    if not 1 <= node.slowdown <= SLOWDOWN_MAX:
        raise ValueError(f"the slowdown must be from 1 to {SLOWDOWN_MAX:g}")
    return node


def _validate_profile(profile: LabProfile) -> None:
    profile.conditions(["any"])
    changes = profile.changes
    if changes is None:
        return
    low, high = changes.mbit
    if not MBIT_MIN <= low <= high <= MBIT_MAX:
        raise ValueError(
            f"changes.mbit must be [low, high] with {MBIT_MIN:g} <= low <= high <= {MBIT_MAX:g}"
        )
    if changes.every_s < 1:
        raise ValueError("changes.every_s must be at least 1")

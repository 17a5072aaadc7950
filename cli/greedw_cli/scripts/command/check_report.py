"""Turns the result of a script's check into times, a bottleneck and one recommended command.

A command is recommended only if it is forecast to be clearly faster than ``python``. ``--fastest``
changes the result, so it is recommended only if nothing else gains.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

import msgspec

from greedw_cli import formatting
from greedw_cli.formatting import duration
from greedw_cli.jobs.run_advice import command_with, step_limit_reason
from greedw_cli.scripts.check_result import CheckResult
from greedw_cli.scripts.command.start import local_command
from greedw_daemon.jobs.pending.records import FleetForecast
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.plan.mode import is_faster
from greedw_p2p.sizes import format_size

_FASTEST_EFFECT: Final = "may raise the final loss by about 2 %"
_SENDING_FRACTION_MIN: Final = 0.3
"""The links are the bottleneck if an all-reduce takes at least this part of a step."""


class Bottleneck(StrEnum):
    """What limits a script's gain."""

    COMPUTATION = "computation"
    NETWORK = "network"
    START = "start"
    BATCH = "batch"


class Absence(NamedTuple):
    """Why a forecast would assume its second machine, and the command that helps."""

    reason: str
    command: str


class FleetTimes(msgspec.Struct, frozen=True):
    """The times of whole commands on one set of machines. ``fastest_s`` is None without a gain."""

    fleet: FleetForecast
    python_s: float
    run_s: float
    fastest_s: float | None

    @property
    def gains(self) -> bool:
        """Whether ``greedw run`` is clearly faster than ``python``."""
        return _is_clearly_less(self.run_s, self.python_s)

    @property
    def bottleneck(self) -> Bottleneck:
        """What limits the gain."""
        fleet = self.fleet
        if not self.gains and is_faster(fleet.step_us, fleet.alone_us):
            return Bottleneck.START
        if fleet.step_limit is not None:
            return Bottleneck.BATCH
        if fleet.exchange_us >= _SENDING_FRACTION_MIN * fleet.step_us:
            return Bottleneck.NETWORK
        return Bottleneck.COMPUTATION


class CheckReport:
    """The report on one script."""

    def __init__(self, result: CheckResult, record: RunRecord, absence: Absence) -> None:
        self._result = result
        self._record = record
        self._absence = absence
        self._python_s = result.done_s + result.remaining_s
        self._times = [self._times_of(fleet) for fleet in result.fleets]

    @property
    def command(self) -> str:
        """The recommended command; empty if the obstacle's remedy names one."""
        if "greedw run" in self._result.obstacle:
            return ""
        real = [one for one in self._times if not one.fleet.assumed_mbit]
        if any(one.gains for one in real):
            return command_with(self._record)
        if any(one.fastest_s for one in real):
            return command_with(self._record, "--fastest")
        if any(one.gains or one.fastest_s for one in self._times):
            return self._absence.command
        return local_command(self._record)

    def as_object(self) -> dict[str, Any]:
        """Return the fields of ``--json``."""
        result = self._result
        return {
            "steps": result.steps or None,
            "python_seconds": self._python_s if result.remaining_s else None,
            "forecasts": [self._forecast_object(one) for one in self._times],
            "obstacle": result.obstacle or None,
            "command": self.command or None,
            "notes": list(result.notes),
        }

    def lines(self) -> Iterator[str]:
        """Yield the text for a terminal."""
        result = self._result
        if result.obstacle:
            yield f"The script cannot be shared, because {result.obstacle}"
        elif self._times[0].fleet.assumed_mbit:
            yield from self._assumed_lines()
        else:
            yield from self._cluster_lines(self._times[0])
        yield from (f"note: {note}" for note in result.notes)
        if self.command:
            yield f"To type: {self.command}"

    def _times_of(self, fleet: FleetForecast) -> FleetTimes:
        start_s = self._result.done_s + self._result.overhead_s
        run_s, fastest_s = (start_s + us / 1e6 for us in (fleet.run_us, fleet.fastest_us))
        gains = _is_clearly_less(fastest_s, min(run_s, self._python_s))
        return FleetTimes(fleet, self._python_s, run_s, fastest_s if gains else None)

    def _cluster_lines(self, times: FleetTimes) -> Iterator[str]:
        fleet = times.fleet
        rows = [
            (
                one.name,
                formatting.millis(one.step_us / 1e3),
                f"{fleet.alone_us / max(one.step_us, 1):.2f}",
                formatting.bandwidth(one.link_mbit),
                formatting.percent(one.samples / _batch_of(fleet), 0),
            )
            for one in fleet.machines
        ]
        yield from _table(("machine", "step", "speed", "link", "share"), rows)
        yield ""
        yield f"{self._steps_text()}:"
        yield f"  python                {duration(times.python_s)}"
        yield f"  greedw run            {duration(times.run_s)}"
        if times.fastest_s is not None:
            yield f"  greedw run --fastest  {duration(times.fastest_s)}, which {_FASTEST_EFFECT}"
        yield f"Bottleneck: {self._bottleneck_text(times)}"

    def _assumed_lines(self) -> Iterator[str]:
        yield f"{self._absence.reason}, so this forecast assumes a second, equal machine."
        yield f"{self._steps_text()}: python needs {duration(self._python_s)}."
        yield ""
        rows = [
            (
                formatting.bandwidth(one.fleet.assumed_mbit),
                one.bottleneck,
                duration(one.run_s),
                "-" if one.fastest_s is None else duration(one.fastest_s),
            )
            for one in self._times
        ]
        yield from _table(("link", "bottleneck", "greedw run", "with --fastest"), rows)
        if any(one.fastest_s for one in self._times):
            yield f"--fastest {_FASTEST_EFFECT}."
        if (best := self._times[-1]).bottleneck in {Bottleneck.BATCH, Bottleneck.START}:
            yield f"Bottleneck: {self._bottleneck_text(best)}"

    def _steps_text(self) -> str:
        return f"For {formatting.plural(self._result.steps, 'step')}, without evaluating and saving"

    def _bottleneck_text(self, times: FleetTimes) -> str:
        fleet = times.fleet
        alone, step = (formatting.millis(us / 1e3) for us in (fleet.alone_us, fleet.step_us))
        match times.bottleneck:
            case Bottleneck.START:
                return (
                    f"the start. Steps of {step} instead of {alone} repay it only in longer runs."
                )
            case Bottleneck.BATCH:
                assert fleet.step_limit is not None, "that is the bottleneck"
                return step_limit_reason(fleet.step_limit, self._record)
            case Bottleneck.NETWORK:
                return (
                    f"the network. Summing a gradient of {format_size(fleet.gradient_bytes)} "
                    f"takes {formatting.millis(fleet.exchange_us / 1e3)} per step."
                )
            case Bottleneck.COMPUTATION if times.gains:
                return f"computation. A step takes {step} instead of {alone}."
            case Bottleneck.COMPUTATION:
                return "computation. The other machines add too little speed."

    def _forecast_object(self, times: FleetTimes) -> dict[str, Any]:
        fleet = times.fleet
        machines = [
            {
                "name": one.name,
                "step_ms": one.step_us / 1e3,
                "speed": fleet.alone_us / max(one.step_us, 1),
                "link_mbit": one.link_mbit,
                "share": one.samples / _batch_of(fleet),
            }
            for one in fleet.machines
        ]
        return {
            "assumed_mbit": fleet.assumed_mbit or None,
            "machines": machines,
            "step_ms": fleet.step_us / 1e3,
            "run_seconds": times.run_s,
            "fastest_seconds": times.fastest_s,
            "bottleneck": times.bottleneck,
            "bottleneck_text": self._bottleneck_text(times),
        }


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield a table whose first column is left-aligned."""
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    for first, *others in (header, *rows):
        yield "  ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])])


def _batch_of(fleet: FleetForecast) -> int:
    return max(sum(one.samples for one in fleet.machines), 1)


def _is_clearly_less(new_s: float, old_s: float) -> bool:
    return is_faster(round(1e3 * new_s), round(1e3 * old_s))

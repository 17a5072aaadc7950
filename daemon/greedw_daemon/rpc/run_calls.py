"""Control calls from scripts, and from the commands that manage their runs."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec

from greedw_p2p.description.spec import STEPS_MAX
from greedw_p2p.errors import DaemonError, DataSetError, Exit, PeerError
from greedw_p2p.ids import JobId
from greedw_p2p.wire.messages import StatesReleased

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime


class RunCalls:
    """Handlers that need a running node; ``require_runtime`` returns it or raises."""

    def __init__(self, require_runtime: "Callable[[], NodeRuntime]") -> None:
        self._require_runtime = require_runtime

    def by_name(self) -> dict[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]]:
        """Return the handlers by call name."""
        return {
            "refresh_runs": self._refresh_runs,
            "script_fetch": self._script_fetch,
            "script_release": self._script_release,
            "stop_script": self._stop_script,
        }

    async def _refresh_runs(self, _arguments: dict[str, Any]) -> dict[str, Any]:
        await self._require_runtime().runs.refresh()
        return {}

    async def _script_fetch(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Fetch a step's loss or state, or the model file, from another member."""
        runtime, given = self._require_runtime(), _script_step(arguments)
        run, step, results, waits_for = given.job, given.step, runtime.script_results, ""
        if not 1 <= step <= STEPS_MAX:
            raise DaemonError(f"step must be from 1 to {STEPS_MAX}", exit_code=Exit.WRONG_USAGE)
        try:
            match arguments.get("subject"):
                case "state" if runtime.is_saving(run, step) or results.has_failed_writes:
                    waits_for = f"the state of step {step:,} to be written to {runtime.state_dir}"
                case "state":
                    await results.fetch_state(run, step)
                case "model file":
                    await results.fetch_model_file([job.spec for job in runtime.runs.jobs_of(run)])
                case _:
                    await results.fetch_loss(run, step)
        except PeerError as error:
            return {"failures": [str(error)]}
        except DataSetError as error:
            waits_for = f"disk space: {error}; {error.hint}"
        return {"failures": [], "waits_for": waits_for}

    async def _script_release(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._require_runtime().release_states(_script_step(arguments))
        return {}

    async def _stop_script(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._require_runtime().runs.stop_script(JobId(str(arguments.get("run") or "")))
        return {}


def _script_step(arguments: dict[str, Any]) -> StatesReleased:
    """Return the validated arguments ``job`` and ``step``; raises DaemonError (exit 2)."""
    try:
        return msgspec.convert([arguments.get("job"), arguments.get("step")], StatesReleased)
    except msgspec.ValidationError as error:
        raise DaemonError(f"invalid job or step: {error}", exit_code=Exit.WRONG_USAGE) from error

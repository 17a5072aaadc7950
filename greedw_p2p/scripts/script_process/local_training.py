"""Detects a training that would run on the user's machine only.

Backward passes alone may be a check or an initialization, so many cause a warning. A step of a
PyTorch optimizer is reported, as is a parameter that keeps changing between backward passes. The
loop first takes ``OBSERVED_STEPS`` further steps, which show the remedy.
"""

import atexit
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import (
    TRAINING_CALLS_HINT,
    NeedsRanksError,
    NeedsRewriteError,
    ProgramError,
)
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.scripts.refusals.backward_passes import (
    INITIAL_UPDATES_MAX,
    UpdateCounter,
    watch_backward,
)
from greedw_p2p.scripts.refusals.loop_observer import OBSERVED_STEPS, LoopObserver
from greedw_p2p.scripts.refusals.rank_support import RankSupport, RankVariableWatch
from greedw_p2p.scripts.script_code.origins import package_name
from greedw_p2p.scripts.script_process.script_errors import suppressing_failures

_OWN_RANKS_HINT: Final = (
    "First make it train in its main process, with the rank and the world size from the variables "
    "RANK and WORLD_SIZE."
)

_DDP_HINT: Final = "To use the other machines, adapt it to torchrun, and run it with --ranks all."

_SILENT_PASSES: Final = 128
"""The passes that a loop may accumulate before its first step, whose report needs no warning."""


class LocalTrainingDetector:
    """Watches the backward passes and optimizer steps of a process, once it imports PyTorch."""

    def __init__(
        self,
        name: str,
        is_allowed: Callable[[], bool],
        warn: Callable[[str], None],
        report: Callable[[ProgramError], None],
    ) -> None:
        """Start watching. ``name`` is the script's; nothing is reported while ``is_allowed()``."""
        self._name, self._is_allowed, self._warn, self._report = name, is_allowed, warn, report
        self._has_warned = self._has_stepped = self._is_in_step = False
        self._passes = 0
        self._updates = UpdateCounter()
        self._loop: LoopObserver | None = None
        self._variables = RankVariableWatch()
        self._hooks = ExitStack()
        self._hooks.enter_context(self._variables.patch)
        after_import("torch", self._install)

    def check_earlier_steps(self, call: str) -> None:
        """Raise ProgramError if an optimizer has taken a step before a training call."""
        if self._has_stepped:
            self.stop()
            raise ProgramError(
                f"{self._name} has its own training loop before {call}",
                hint="move those optimizer steps to another script, and load their result",
            )

    def stop(self) -> None:
        """Remove the hooks."""
        self._is_allowed = lambda: True
        self._end_observation()
        # PyTorch is iterating over the hooks of a step, so the next backward pass removes them.
        if not self._is_in_step:
            self._hooks.close()

    def _install(self, _module: object) -> None:
        if self._is_allowed():
            return
        from torch import compiler  # noqa: PLC0415
        from torch.optim.optimizer import register_optimizer_step_pre_hook  # noqa: PLC0415

        def before_step(optimizer: object, *_: object) -> None:
            uncompiled: Any = compiler.disable(self._before_step)  # the step may be compiled
            uncompiled(optimizer)

        self._hooks.enter_context(register_optimizer_step_pre_hook(before_step))
        self._hooks.callback(watch_backward(self._before_backward))

    def _before_backward(self, parameters: list[Any]) -> None:
        if self._is_allowed():
            self.stop()
            return
        if self._has_stepped:
            return
        self._passes += 1
        # An update of other tensors than parameters is never reported without an optimizer.
        silent_passes = _SILENT_PASSES if parameters else 1
        if self._passes > silent_passes and not self._has_warned:
            self._has_warned = True
            text = (
                f"{self._name} runs a backward pass on {script_machine()} only, without the cluster"
            )
            self._warn(f"{text}. {TRAINING_CALLS_HINT}")
        updates = self._updates.count(parameters)
        if updates > INITIAL_UPDATES_MAX - OBSERVED_STEPS:
            self._observe(None)
        if updates > INITIAL_UPDATES_MAX:
            self._report_loop()

    def _before_step(self, optimizer: object) -> None:
        if self._is_allowed():
            self._end_observation()
            return
        if not self._has_stepped:
            self._has_stepped = True
            self._end_observation()
            atexit.register(self._report_at_exit)
        loop = self._observe(optimizer)
        if loop.rank_library or len(loop.steps) >= OBSERVED_STEPS:
            self._is_in_step = True
            self._report_loop()
            self._is_in_step = False

    def _observe(self, optimizer: object) -> LoopObserver:
        if self._loop is None:
            self._loop = LoopObserver(optimizer)
        else:
            self._loop.end_step()
        return self._loop

    def _end_observation(self) -> None:
        if self._loop is not None:
            self._loop.stop()
        self._loop = None

    def _report_at_exit(self) -> None:
        if not self._is_allowed():
            with suppress(SystemExit):
                self._report_loop()

    def _report_loop(self) -> None:
        assert self._loop is not None, "an update has been observed"
        atexit.unregister(self._report_at_exit)
        self._loop.stop()
        text = f"{self._name} has its own training loop"
        error = ProgramError(text, hint=TRAINING_CALLS_HINT)
        with suppressing_failures():  # the search for a better remedy reads the script's objects
            error = self._error(text, self._loop)
        self._report(error)

    def _error(self, text: str, loop: LoopObserver) -> ProgramError:
        from greedw_p2p.scripts.refusals import remedies  # noqa: PLC0415 - imports PyTorch

        support = self._variables.support(set(map(package_name, loop.frames)))
        has_ranks = loop.rank_library or support in {RankSupport.EVIDENT, RankSupport.OWN_RANKS}
        if has_ranks and loop.is_spawned_by_torch:
            hint = "The processes of torch.multiprocessing.spawn can run as ranks."
            return NeedsRanksError(text, hint=hint, ranks=str(_world_size()))
        if support is RankSupport.OWN_RANKS or (has_ranks and loop.is_spawned):
            return NeedsRanksError(text, hint=_OWN_RANKS_HINT)
        if has_ranks:
            library = loop.rank_library or "torch.distributed"
            return NeedsRanksError(text, hint=f"It uses {library}, so it can train as ranks.")
        obstacle = remedies.loop_obstacle(loop)
        if support is RankSupport.POSSIBLE:
            hint = "Only if it calls init_process_group can it run as ranks."
            conversion = "" if obstacle else f"{remedies.conversion_hint(loop)}\n"
            return NeedsRanksError(text, hint=conversion + hint)
        if obstacle:
            return NeedsRewriteError(f"{self._name} {obstacle}", hint=_DDP_HINT)
        return ProgramError(text, hint=remedies.conversion_hint(loop))


def _world_size() -> int:
    from torch import distributed  # noqa: PLC0415

    return int(distributed.get_world_size()) if distributed.is_initialized() else 1

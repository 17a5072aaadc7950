"""Reports the compilations of ``torch.compile``, which a new shape can cause in any step."""

import os
from collections.abc import Callable
from typing import Any

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import


def report_compilations(report: Callable[[], None]) -> None:
    """Call a function whenever this process, but not a forked child, begins to compile."""
    process = os.getpid()

    def wrap(module: Any) -> None:  # noqa: ANN401
        run_callbacks = module.callback_handler.run_start_callbacks

        def report_and_run(*arguments: object) -> None:
            if os.getpid() == process:
                report()
            run_callbacks(*arguments)

        # torch.compiler.reset() would remove a registered callback.
        patches.replace(module.callback_handler, "run_start_callbacks", report_and_run)

    after_import("torch._dynamo.callback", wrap)

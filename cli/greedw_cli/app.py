"""Entry point of ``greedw``. Imports are deferred so Ctrl-C never prints a traceback."""

import sys

from greedw_cli.loading import loading
from greedw_daemon.system.lazy_imports import defer_imports
from greedw_daemon.system.platforms import require_linux
from greedw_p2p.errors import Exit


def main() -> None:
    """Run one command and exit with its code; Ctrl-C during imports exits silently."""
    require_linux("greedw", Exit.INCOMPATIBLE)
    if "run" in sys.argv[1:4]:  # only --state-dir can precede it
        defer_imports()
    try:
        with loading():
            from greedw_cli.commands import run  # noqa: PLC0415 - typer is slow to import
        run()
    except KeyboardInterrupt:
        sys.exit(Exit.INTERRUPTED)
    except Exception:
        from greedw_cli.console import report_crash  # noqa: PLC0415
        from greedw_p2p.compute import patches  # noqa: PLC0415

        # This follows the run, because typer installs its own hook.
        patches.replace(sys, "excepthook", report_crash)
        raise


if __name__ == "__main__":
    main()

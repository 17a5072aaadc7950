"""The entry point of ``greedw``. It loads the commands late, so that Ctrl-C is never loud."""

import sys

from greedw_cli.loading import loading
from greedw_p2p.errors import Exit


def main() -> None:
    """Run one command and exit with its code; Ctrl-C while it loads ends it without a word."""
    try:
        with loading():
            from greedw_cli.commands import run  # noqa: PLC0415 - typer takes a while to load
        run()
    except KeyboardInterrupt:
        sys.exit(Exit.INTERRUPTED)
    except Exception:
        from greedw_cli.console import report_crash  # noqa: PLC0415

        sys.excepthook = report_crash  # not earlier: typer installs its own hook
        raise


if __name__ == "__main__":
    main()

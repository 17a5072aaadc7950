"""``warm``: compile the kernels in advance, so that the first job does not wait for them."""

import time
from typing import Final

import typer

from greedw_cli import figures
from greedw_cli.console import explain, print_json, print_line
from greedw_cli.daemon import AsJson, chosen_state_dir
from greedw_daemon.kernels import keep_in

SCHEMA: Final = 1


def warm(context: typer.Context, *, as_json: AsJson = False) -> None:
    """Compile all kernels before the first job. No running daemon is needed.

    The machine code is cached for this user and processor type. Otherwise, the first job that needs
    a kernel waits for it to compile.
    """
    # Imported lazily, because these modules load numba, which would slow down every command.
    from greedw_daemon import warming  # noqa: PLC0415
    from greedw_p2p.kernels.compiled import tally  # noqa: PLC0415
    from greedw_p2p.kernels.vectors import LANES  # noqa: PLC0415

    keep_in(chosen_state_dir(context, None))
    began_s = time.monotonic()
    warming.warm(warming.all_kinds())
    done, seconds = tally(), time.monotonic() - began_s
    if as_json:
        print_json(
            {
                "schema": SCHEMA,
                "compiled": done.compiled,
                "loaded": done.loaded,
                "lanes": LANES,
                "cache": done.folder,
                "seconds": seconds,
            }
        )
        return
    print_line(
        f"{figures.plural(done.compiled, 'kernel')} compiled, {done.loaded} loaded from the "
        f"cache, {seconds:.1f} s."
    )
    if not done.folder:
        explain("The kernels cannot be cached: set NUMBA_CACHE_DIR to a writable directory.")
    if not LANES:
        explain("This processor has no fused multiply-add: models use plain numpy instead.")

"""``warm``: compile the kernels in advance, so that the first job does not wait for them."""

import time
from typing import Final

import typer

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, chosen_state_dir
from greedw_daemon.process.kernels import allow_cache_in

SCHEMA: Final = 1


def warm(context: typer.Context, *, as_json: AsJson = False) -> None:
    """Compile all kernels before the first job. No running daemon is needed.

    The machine code is cached for this user and processor type. Without this command, the first job
    that needs a kernel waits for it to compile.
    """
    # Imported lazily, because these modules load numba, which would slow down every command.
    from greedw_daemon.process import warming  # noqa: PLC0415
    from greedw_p2p.kernels.compiled import count_kernels  # noqa: PLC0415
    from greedw_p2p.kernels.simd import LANES  # noqa: PLC0415

    allow_cache_in(chosen_state_dir(context, None))
    started_s = time.monotonic()
    warming.warm(warming.all_kinds())
    counts, seconds = count_kernels(), time.monotonic() - started_s
    if as_json:
        print_json(
            {
                "schema": SCHEMA,
                "compiled": counts.compiled,
                "loaded": counts.loaded,
                "lanes": LANES,
                "cache": counts.cache_dir,
                "seconds": seconds,
            }
        )
        return
    print_line(
        f"{formatting.plural(counts.compiled, 'kernel')} compiled, {counts.loaded} loaded from the "
        f"cache, {seconds:.1f} s."
    )
    if not counts.cache_dir:
        print_stderr("The kernels cannot be cached: set NUMBA_CACHE_DIR to a writable directory.")
    if not LANES:
        print_stderr("This processor has no fused multiply-add: models use plain numpy instead.")

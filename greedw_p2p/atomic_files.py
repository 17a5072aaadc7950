"""Replaces a file so that its readers see either the old or the whole new content."""

import secrets
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def replacing(path: Path) -> Generator[Path]:
    """Yield an unused path, whose file replaces ``path`` if the block succeeds; raises OSError.

    Several processes may do this at once. Nothing is synced, so a power failure can lose the file.
    """
    draft = path.with_name(f".greedw-{secrets.token_hex(4)}")
    try:
        yield draft
        draft.replace(path)
    finally:
        with suppress(OSError):
            draft.unlink()

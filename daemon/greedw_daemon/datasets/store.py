"""The view of the file store with which export and predict restore a program's data."""

from pathlib import Path

from greedw_daemon.store.local import LocalStore


class DataStore(LocalStore):
    """A store that evicts nothing."""

    def __init__(self, state_dir: Path, name: str, _limits: object) -> None:
        super().__init__(state_dir, name)

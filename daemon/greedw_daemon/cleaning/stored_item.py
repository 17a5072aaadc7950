"""An item that ``greedw clean`` lists."""

import msgspec


class StoredItem(msgspec.Struct):
    """A job's files, or a group of other files. Each file counts for only one item."""

    name: str
    parts: dict[str, int]
    """Sizes in bytes, by type of file."""

    kept_for: str
    refusal: str = ""
    """The reason why the item cannot be removed; empty if it can."""

    is_incomplete: bool = False
    """Whether a script may still read the job's kept states."""

    checkpoint_round: int | None = None
    has_restart_checkpoint: bool = False
    """Whether the cluster would restart from the job's newest checkpoint, which therefore stays."""

    copies: list[str] = msgspec.field(default_factory=list[str])
    """The connected members that have a checkpoint of ``checkpoint_round`` or a later one."""

    run: str | None = None
    """The run that the job continues."""

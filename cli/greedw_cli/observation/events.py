"""``greedw events``: list or follow this node's events."""

import time
from typing import Annotated, Any, Final

import msgspec
import typer

from greedw_cli import figures
from greedw_cli.console import explain, print_json, print_line, stop_writing
from greedw_cli.daemon import QUICK_S, StateDir, connect, convert
from greedw_cli.observation import event_text
from greedw_daemon.control.client import ControlClient
from greedw_p2p.errors import DaemonError, Exit

SCHEMA: Final = 1
WAIT_S: Final = 20
"""Maximum time that one long-poll call waits for an event."""

SHOWN_BEFORE_FOLLOWING: Final = 10
AGAIN_S: Final = 0.3
"""Interval between reconnection attempts while the daemon is down."""


class _Page(msgspec.Struct, frozen=True):
    """The daemon's reply to the ``events`` call."""

    feed: str
    newest: int
    dropped: int
    restarted: bool
    events: tuple[event_text.Event, ...]


def events(
    context: typer.Context,
    *,
    follow_it: Annotated[
        bool, typer.Option("--follow", help="Keep printing new events until Ctrl-C.")
    ] = False,
    since: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            show_default=False,
            help=(
                "Show only events after number N. Default: all retained events (the latest "
                f"10,000); with --follow, the latest {SHOWN_BEFORE_FOLLOWING}."
            ),
        ),
    ] = None,
    everything: Annotated[
        bool | None,
        typer.Option(
            "--all/--brief",
            show_default=False,
            help=(
                "Include or omit low-level events, such as retried rounds and changes of shares, "
                "trees and leaders. Default: --all with --follow or --json, otherwise --brief."
            ),
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object per line.")
    ] = False,
    state_dir: StateDir = None,
) -> None:
    """List events: membership changes, jobs, pauses and failures.

    Numbering restarts at 1 when the daemon starts.
    """
    if as_json and everything is False:
        raise typer.BadParameter(
            "cannot be used with --json, which prints all events", param_hint="--brief"
        )
    client = connect(context, state_dir, QUICK_S + WAIT_S)
    is_brief = not follow_it if everything is None else not everything
    printer = _JsonPrinter() if as_json else _BriefPrinter() if is_brief else _TextPrinter()
    follower = _Follower(client, printer)
    try:
        follower.begin(since, last=SHOWN_BEFORE_FOLLOWING if follow_it else None)
        while follow_it:
            follower.wait()
        while follower.go_on():
            pass
        if isinstance(printer, _BriefPrinter):
            printer.end()
    except KeyboardInterrupt:
        raise typer.Exit(Exit.INTERRUPTED) from None
    except BrokenPipeError:
        stop_writing()  # the reader closed the pipe


class _TextPrinter:
    """Prints events as text on standard output, and notices of gaps on standard error."""

    def event(self, event: event_text.Event) -> None:
        """Print an event."""
        print_line(event_text.line(event))

    def gap(self, count: int) -> None:
        """Report how many events the daemon has discarded."""
        explain(f"({count:,} older events were discarded)")

    def interruption(self, reason: str) -> None:
        """Report a daemon stop or restart: events may be missing, and numbering restarts."""
        explain(f"-- {reason} --")


class _BriefPrinter(_TextPrinter):
    """Prints events without protocol details and omits low-level events."""

    def __init__(self) -> None:
        self._left_out = 0

    def event(self, event: event_text.Event) -> None:
        """Print an event unless it is low-level."""
        if event.event in event_text.DETAILS:
            self._left_out += 1
        else:
            print_line(event_text.line(event, event_text.plainly))

    def end(self) -> None:
        """Report how many events were omitted."""
        if self._left_out:
            details = figures.plural(self._left_out, "low-level event")
            explain(f"({details} omitted, such as share changes; see greedw events --all)")


class _JsonPrinter:
    """Prints events, gaps and interruptions as one JSON object per line."""

    def event(self, event: event_text.Event) -> None:
        """Print an event."""
        self._write(msgspec.to_builtins(event))

    def gap(self, count: int) -> None:
        """Print the number of events that are missing at this position."""
        self._write({"dropped": count})

    def interruption(self, reason: str) -> None:
        """Print a marker for a daemon stop or restart."""
        self._write({"break": reason})

    @staticmethod
    def _write(fields: dict[str, Any]) -> None:
        print_json({"schema": SCHEMA} | fields)


class _Follower:
    """Reads the daemon's event feed from a sequence number onward."""

    def __init__(self, client: ControlClient, printer: _TextPrinter | _JsonPrinter) -> None:
        self._client = client
        self._printer = printer
        self._feed = ""
        self._since = 0
        self._is_away = False

    def begin(self, since: int | None, *, last: int | None) -> None:
        """Print the first batch of retained events.

        Raises:
            DaemonError: the daemon is not running or has an incompatible version.
        """
        arguments: dict[str, int] = {} if since is None else {"since": since}
        if since is None and last is not None:
            arguments["last"] = last
        self._feed = self._ask(arguments).feed

    def go_on(self) -> bool:
        """Print the next batch of retained events, and return whether there were any."""
        return bool(self._ask({"since": self._since}).events)

    def wait(self) -> None:
        """Wait for new events and print them. Report a daemon stop once and keep retrying."""
        try:
            self._ask({"since": self._since, "wait_s": WAIT_S})
        except DaemonError as error:
            if error.exit_code != Exit.NOT_RUNNING:
                raise
            if not self._is_away:
                self._is_away = True
                self._printer.interruption("the daemon stopped; waiting for it to restart")
            time.sleep(AGAIN_S)

    def _ask(self, arguments: dict[str, int]) -> _Page:
        page = convert(self._client.call("events", feed=self._feed, **arguments), _Page)
        if page.restarted:
            self._feed = page.feed
            self._printer.interruption("the daemon restarted; event numbers restart at 1")
        self._is_away = False
        if page.dropped:
            self._printer.gap(page.dropped)
        for event in page.events:
            self._printer.event(event)
        self._since = page.events[-1].sequence if page.events else page.newest
        return page

"""``greedw events``: list or follow this node's events."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import time
from typing import Annotated, Any, Final

import msgspec
import typer

from greedw_cli import formatting
from greedw_cli.console import discard_stdout, print_json, print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, StateDir, connect
from greedw_cli.observation import event_text
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_p2p.cluster.node.status import ReportedEvent
from greedw_p2p.errors import DaemonError, Exit

SCHEMA: Final = 1
WAIT_S: Final = 20
"""Maximum time that one long-poll call waits for an event."""

SHOWN_BEFORE_FOLLOWING: Final = 10
RETRY_S: Final = 0.3
"""Interval between reconnection attempts while the daemon is down."""


def events(
    context: typer.Context,
    *,
    should_follow: Annotated[
        bool, typer.Option("--follow", description="Keep printing new events until Ctrl-C.")
    ] = False,
    since: Annotated[
        int | None,
        typer.Option(
            ge=0,
            metavar="N",
            show_default=False,
            description=(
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
            description=(
                "Include or omit low-level events, such as retried rounds and changes of shares, "
                "trees and leaders. Default: --all with --follow or --json, otherwise --brief."
            ),
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", description="Print one JSON object per line.")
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
    client = connect(context, state_dir, CALL_TIMEOUT_S + WAIT_S)
    is_brief = not should_follow if everything is None else not everything
    printer = _JsonPrinter() if as_json else _BriefPrinter() if is_brief else _TextPrinter()
    reader = _FeedReader(client, printer)
    try:
        reader.start(since, last=SHOWN_BEFORE_FOLLOWING if should_follow else None)
        while should_follow:
            reader.wait()
        while reader.print_next_batch():
            pass
        if isinstance(printer, _BriefPrinter):
            printer.report_omitted()
    except KeyboardInterrupt:
        raise typer.Exit(Exit.INTERRUPTED) from None
    except BrokenPipeError:
        discard_stdout()  # the reader closed the pipe


class _TextPrinter:
    """Prints events as text on standard output, and notices of gaps on standard error."""

    def event(self, event: ReportedEvent) -> None:
        """Print an event."""
        print_line(event_text.format_line(event))

    def gap(self, count: int) -> None:
        """Report how many events the daemon has discarded."""
        print_stderr(f"({count:,} older events were discarded)")

    def interruption(self, reason: str) -> None:
        """Report a daemon stop or restart: events may be missing, and numbering restarts."""
        print_stderr(f"-- {reason} --")


class _BriefPrinter(_TextPrinter):
    """Prints events without protocol details and omits low-level events."""

    def __init__(self) -> None:
        self._omitted = 0

    def event(self, event: ReportedEvent) -> None:
        """Print an event unless it is low-level."""
        if event.event in event_text.DETAIL_EVENTS:
            self._omitted += 1
        else:
            print_line(event_text.format_line(event, event_text.brief_text))

    def report_omitted(self) -> None:
        """Report how many events were omitted."""
        if self._omitted:
            details = formatting.plural(self._omitted, "low-level event")
            print_stderr(f"({details} omitted, such as share changes; see greedw events --all)")


class _JsonPrinter:
    """Prints events, gaps and interruptions as one JSON object per line."""

    def event(self, event: ReportedEvent) -> None:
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


class _FeedReader:
    """Reads the daemon's event feed from a sequence number onward."""

    def __init__(self, client: ControlClient, printer: _TextPrinter | _JsonPrinter) -> None:
        self._client = client
        self._printer = printer
        self._feed = ""
        self._last_sequence = 0
        self._is_daemon_down = False

    def start(self, since: int | None, *, last: int | None) -> None:
        """Print the first batch of retained events.

        Raises:
            DaemonError: the daemon is not running or has an incompatible version.
        """
        self._feed = self._fetch_and_print(calls.GetEvents(since=since, last=last)).feed

    def print_next_batch(self) -> bool:
        """Print the next batch of retained events, and return whether there were any."""
        return bool(self._fetch_and_print(calls.GetEvents(self._feed, self._last_sequence)).events)

    def wait(self) -> None:
        """Wait for new events and print them. Report a daemon stop once and keep retrying."""
        try:
            self._fetch_and_print(calls.GetEvents(self._feed, self._last_sequence, wait_s=WAIT_S))
        except DaemonError as error:
            if error.exit_code != Exit.NOT_RUNNING:
                raise
            if not self._is_daemon_down:
                self._is_daemon_down = True
                self._printer.interruption("the daemon stopped; waiting for it to restart")
            time.sleep(RETRY_S)

    def _fetch_and_print(self, call: calls.GetEvents) -> calls.EventBatch:
        batch = self._client.send(call)
        if batch.restarted:
            self._feed = batch.feed
            self._printer.interruption("the daemon restarted; event numbers restart at 1")
        self._is_daemon_down = False
        if batch.dropped:
            self._printer.gap(batch.dropped)
        for event in batch.events:
            self._printer.event(event)
        self._last_sequence = batch.events[-1].sequence if batch.events else batch.newest
        return batch

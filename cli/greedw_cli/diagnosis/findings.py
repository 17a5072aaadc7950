"""Results of ``doctor`` checks: a verdict, a message and a suggested fix."""

from enum import StrEnum
from typing import Final

import msgspec

from greedw_p2p.errors import ConfigError, DaemonError


class Verdict(StrEnum):
    """The outcome of a check."""

    OK = "ok"
    WARN = "warn"
    """Working, but degraded or likely to fail soon."""
    FAIL = "fail"


class Finding(msgspec.Struct, frozen=True):
    """The result of one check; ``advice`` suggests a fix, if one is needed."""

    verdict: Verdict
    subject: str
    text: str
    advice: str = ""


_SUBJECT_CHARS: Final = 13


def ok(subject: str, text: str) -> Finding:
    """Return a finding for a check that passed."""
    return Finding(Verdict.OK, subject, text)


def warn(subject: str, text: str, advice: str) -> Finding:
    """Return a finding for something that works but needs attention."""
    return Finding(Verdict.WARN, subject, text, advice)


def fail(subject: str, text: str, advice: str) -> Finding:
    """Return a finding for a check that failed."""
    return Finding(Verdict.FAIL, subject, text, advice)


def failure(subject: str, error: ConfigError | DaemonError) -> Finding:
    """Return an error as a finding."""
    return fail(subject, str(error), error.hint)


def lines_of(finding: Finding) -> list[str]:
    """Format a finding for display, with the advice on a separate line."""
    first, *others = *finding.text.split("\n"), *finding.advice.splitlines()
    lines = [f"{finding.verdict:<5} {finding.subject:<{_SUBJECT_CHARS}} {first}"]
    return lines + [f"{'':5} {'':{_SUBJECT_CHARS}} {line}" for line in others]

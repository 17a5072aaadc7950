"""Commit times parsed from a daemon's log."""

import pytest

from tests.support.commit_log import LoggedCommit, longest_pause_s, parse_commits, round_s, since

LOG = """\
timestamp=2026-01-02T03:04:05.250000Z level=debug node=a event="entry committed" entry=7 kind=round
timestamp=2026-01-02T03:04:05.500000Z level=info node=a event="job started" entry=8
timestamp=2026-01-02T03:04:06.000000Z level=debug node=a event="entry committed" entry=8 kind=config
"""


def rounds(*times: float) -> list[LoggedCommit]:
    return [LoggedCommit(at_s, entry, "round") for entry, at_s in enumerate(times)]


def test_only_commits_are_parsed_with_their_times() -> None:
    first, second = parse_commits(LOG)
    assert (first.entry, first.kind) == (7, "round")
    assert (second.entry, second.kind) == (8, "config")
    assert second.at_s - first.at_s == 0.75


def test_round_time_is_not_affected_by_a_pause() -> None:
    assert round_s(rounds(0.0, 1.0, 2.0, 9.0, 10.0)) == 1.0
    with pytest.raises(ValueError, match="two rounds"):
        round_s([LoggedCommit(0.0, 0, "round"), LoggedCommit(1.0, 1, "config")])


def test_longest_pause_includes_the_start_and_end_of_the_interval() -> None:
    commits = rounds(1.0, 2.0, 4.0, 5.0)
    assert longest_pause_s(commits, 1.5, 5.5) == 2.0
    assert longest_pause_s(commits, 0.0, 9.0) == 4.0
    assert longest_pause_s([], 0.0, 3.0) == 3.0
    assert [commit.at_s for commit in since(commits, 2.0)] == [4.0, 5.0]

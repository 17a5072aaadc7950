"""A script that trains by itself says what the other machines are doing."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_cli.scripts.script_process.pending_notices import PendingNotices
from greedw_daemon.jobs.pending.records import PendingStatus
from greedw_daemon.runs.record import RunRecord


def test_long_installation_is_reported_once_and_is_the_reason_until_it_ends(capsys):
    notices = PendingNotices(RunRecord(b"", (), 0))
    activities = {0: "sending", 2: "", 30: "resolving", 45: "downloading", 90: "compiling", 99: ""}

    reasons = [
        notices.explain_preparations(PendingStatus(preparations=text), now_s)
        for now_s, text in activities.items()
    ]

    assert list(map(bool, reasons)) == [False, False, False, True, True, False]
    assert "compiling" in reasons[4]
    assert capsys.readouterr().err.count("the other machines are not ready") == 1

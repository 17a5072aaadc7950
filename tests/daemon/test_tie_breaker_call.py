"""The control call that chooses the tie-breaker."""

from pathlib import Path

import pytest

from greedw_daemon.control.offline import prepare_init
from greedw_p2p.errors import DaemonError, Exit

from .processes import starting, wait_for


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_choice_is_committed_and_survives_a_restart_of_the_daemon(tmp_path: Path) -> None:
    prepare_init(tmp_path, "lab", name="desk")
    with starting() as start:
        daemon = start(tmp_path).started()
        wait_for(lambda: daemon.members() == ["desk"])
        status = daemon.call("status")
        assert (status["tie_breaker"], status["is_tie_breaker_chosen"]) == ("desk", False)
        with pytest.raises(DaemonError, match=r"tie_breaker: Expected `str`.*node") as refusal:
            daemon.call("tie_breaker", node=3)
        assert refusal.value.exit_code == Exit.WRONG_USAGE
        daemon.call("tie_breaker", node="desk")
        assert daemon.call("status")["is_tie_breaker_chosen"]
        assert daemon.end()[0] == 0

        restarted = start(tmp_path).started()
        wait_for(lambda: restarted.call("status")["state"] == "member")
        assert restarted.call("status")["is_tie_breaker_chosen"]

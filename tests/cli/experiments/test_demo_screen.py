import io
import time

import pytest
from rich.console import Console

from greedw_cli.experiments import demo_screen
from greedw_cli.experiments.demo_screen import DemoScreen


@pytest.mark.parametrize(("width", "end"), [(72, 72), (80, 80), (200, 80)])
def test_stage_times_are_right_aligned_within_the_screen(width: int, end: int) -> None:
    console = Console(file=io.StringIO(), width=width, force_terminal=True, color_system=None)
    screen = DemoScreen(console, ["lab-0"])
    with console.capture() as captured:
        with screen.stage("Starting 4 daemons on this machine ... lab-0 lab-1 lab-2 lab-3"):
            pass
        with screen.stage("Forming a cluster ...") as result:
            result.append("4 members, 11 of 12 links measured")
    lines = captured.get().splitlines()
    assert [len(line) for line in lines] == [end, end]
    assert all(line.endswith(" 0.0 s") for line in lines)
    assert "... 4 members, 11 of 12 links measured " in lines[1]


def test_slow_stage_shows_its_hint_while_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo_screen, "REPORT_AFTER_S", 0.01)
    written = io.StringIO()
    screen = DemoScreen(Console(file=written, width=80), [])
    until_s = time.monotonic() + 20
    with screen.stage("Starting ...", slow_hint="compiling") as result:
        while "compiling ..." not in written.getvalue():
            assert time.monotonic() < until_s
        result.append("ready")
    first, second = written.getvalue().splitlines()
    assert (first, len(second)) == ("Starting ...", 80)
    assert second.startswith("  compiling ... ready")

"""An open dashboard follows changes of links, machines, jobs and its own server."""

from collections.abc import Callable, Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from greedw_daemon.cluster.state_dir import IDENTITY
from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.runs.status import RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.effects import Severity
from tests.support.cli.dashboard import answers_of, daemon, node
from tests.support.forked_process import ForkedPopen
from tests.support.statuses import job_with
from tests.support.training import Training

from .conftest import closing

pytest.importorskip("playwright.sync_api", reason="needs playwright: pip install .[dev]")

from tests.support.cli.browser import (
    DESKTOP,
    LIMIT_MS,
    PHONE,
    chromium,
    has_no_text_cut_off,
    served,
    visitor,
    wait_for_text,
)

pytestmark = pytest.mark.slow

LIMIT_S: Final = LIMIT_MS / 1000
NAMES: Final = "attic", "desk", "pi", "shed"
FAST: Final = NodeConditions(100, 100, slowdown=10)
SLOW: Final = NodeConditions(10, 10, slowdown=10)

# A healthy link can measure as slow for some seconds if its sender also serves the slow machine.
# The caption and the diagram are therefore read at once, when the plan names that machine alone.
SLOW_NETWORK: Final = r"""() => {
    const all = selector => [...document.querySelectorAll(`#network ${selector}`)];
    const caption = all(".plan").map(one => one.textContent).join().replace(/\s+/g, " ");
    return /Bottleneck: the [a-z ]+ of pi, .* at (1\d|\d\.\d) Mbit/.test(caption) && {
        caption,
        rates: all(".rate.limit").map(one => one.textContent),
        links: all(".links line").map(one => ({
            ends: one.textContent.trim().split(" and "),
            width: +one.getAttribute("stroke-width"),
            limit: one.classList.contains("limit"),
        })),
    };
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as started:
        yield started


def links_on(page: Any) -> set[frozenset[str]]:
    titles = page.locator("#network .links line title").all_text_contents()
    return {frozenset(title.split(" and ")) for title in titles}


def test_page_shows_a_slowed_link_and_its_recovery(browser: Any) -> None:
    with closing(LocalCluster(list(NAMES), popen=ForkedPopen)) as cluster:
        conditions = set_conditions(cluster, dict.fromkeys(NAMES, FAST))
        cluster.start()
        cluster.form("home")
        Training.start(cluster, cluster.first, epochs=1000, plan="greedy")
        with served(cluster.first.state_dir) as address, visitor(browser) as visit:
            page = visit(address, **DESKTOP)
            wait_for_text(page, "#network .plan", r"rounds use .* at (\d{3}|[6-9]\d) Mbit/s")
            conditions.set("pi", SLOW)
            shown = page.wait_for_function(SLOW_NETWORK, timeout=LIMIT_MS).json_value()
            limiting = [link for link in shown["links"] if link["limit"]]
            assert limiting, shown
            assert all("pi" in link["ends"] for link in limiting), shown
            assert all(float(rate) < 20 for rate in shown["rates"]), shown
            assert len(shown["rates"]) == len(limiting), shown
            assert max(shown["links"], key=itemgetter("width")) in limiting, shown
            conditions.set("pi", FAST)
            wait_for_text(page, "#network .plan", r"rounds use .* at (\d{3}|[6-9]\d) Mbit/s")


def test_page_shows_the_survivors_tree_after_the_hub_is_killed(
    browser: Any, greedw: Callable[..., Any]
) -> None:
    with closing(LocalCluster(list(NAMES), popen=ForkedPopen)) as cluster:
        set_conditions(cluster, dict.fromkeys(NAMES, FAST) | {"shed": NodeConditions(400, 400, 10)})
        cluster.start()
        cluster.form("home")
        job = Training.start(cluster, cluster.first, epochs=1000, plan="star")
        job.wait_for_rounds([cluster.first], 2, LIMIT_S)
        links = cluster.first.call("topology")["links"]
        [hub] = set(NAMES).intersection(*({link["one"], link["other"]} for link in links))
        survivors = set(NAMES) - {hub}
        witness = cluster.daemons[min(survivors)]
        with served(witness.state_dir) as address, visitor(browser) as visit:
            page = visit(address, **PHONE)
            wait_for_text(page, "#network .plan", "rounds use one star")
            cluster.daemons[hub].kill()
            wait_for_text(page, "#network .plan", f"rounds use one tree, without {hub}")
            drawn = links_on(page)
            assert (len(drawn), set().union(*drawn)) == (2, survivors)
            assert page.locator("#network circle.gone").count() == 1
            assert has_no_text_cut_off(page)
            text = greedw("topology", "--state-dir", witness.state_dir).out
            assert text.count(hub) == text.count(f"without {hub}") == 1
            job.wait_for_rounds([witness], 2, LIMIT_S)
            cluster.start(hub)
            wait_for_text(page, "#network .plan", "rounds use one star")
            assert page.locator("#machines tbody th").evaluate_all(
                "cells => cells.map(cell => cell.firstChild.data.trim())"
            ) == list(NAMES)


def test_page_shows_a_job_that_prepares_behind_a_run_and_a_later_failure(
    browser: Any,
    greedw: Callable[..., Any],
    start_greedw: Callable[..., Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "hold.py").write_text("import signal; signal.pause()")
    (tmp_path / "fail.py").write_text("raise SystemExit(3)")
    monkeypatch.chdir(tmp_path)
    with closing(LocalCluster(["desk"], popen=ForkedPopen)) as cluster:
        cluster.start()
        cluster.form("home")
        where = "--state-dir", cluster.first.state_dir
        run = "run", *where, "--on", "desk", "--detach"
        with served(cluster.first.state_dir) as address, visitor(browser) as visit:
            page = visit(address, **DESKTOP)
            first = greedw(*run, "hold.py").out.strip()
            wait_for_text(page, "#state", "Running.*1 running")
            training = start_greedw("train", "mnist-2nn", "--epochs", 1, *where)
            wait_for_text(page, "#state", f"Preparing.*{first} uses the device")
            assert page.title() == "Preparing - greedw"
            assert greedw("stop", first, *where).code == 0
            training.communicate(timeout=LIMIT_S)
            wait_for_text(page, "#state", "Finished.*mnist-2nn finished")
            assert greedw(*run, "fail.py").code == 0
            wait_for_text(page, "#state", "Failed.*1 failed")


def test_page_warns_at_the_top_while_its_server_is_lost(browser: Any, tmp_path: Path) -> None:
    (tmp_path / IDENTITY).touch()
    answers = answers_of(node(job_with(rounds=9, round=3)))
    with (
        daemon(tmp_path, answers, EventFeed()),
        visitor(browser, expects_lost_server=True) as visit,
    ):
        with served(tmp_path) as address:
            page = visit(address, **PHONE)
            healthy_icon = page.locator("[rel=icon]").get_attribute("href")
            assert page.locator("#seen").count() == 0
        wait_for_text(page, "#state.bad", "^\\s*No connection.*Last known state, at")
        assert page.title() == "No connection - greedw"
        assert page.locator("[rel=icon]").get_attribute("href") != healthy_icon
        assert page.locator("#said").inner_text().startswith("No connection")
        with served(tmp_path, urlsplit(address).port or 0):
            wait_for_text(page, "#state.good", "Healthy")
            assert page.title() == "Healthy - greedw"
            assert page.locator("#seen, .stale").count() == 0


def sweep(output: str) -> tuple[RunStatus, ...]:
    return tuple(
        RunStatus(
            f"run-image-classification-00000{number}",  # type: ignore[arg-type]
            RunState.RUNNING,
            f"run_image_classification.py --dataset_name beans --lr 0.{number}",
            "desk",
            is_local=True,
            started=0,
            whole=WholeRunDetails("attic"),
            last_output=output,
        )
        for number in (1, 2)
    )


def test_updates_keep_selected_words_and_opened_arguments(browser: Any, tmp_path: Path) -> None:
    (tmp_path / IDENTITY).touch()
    answers, feed = answers_of(node(runs=sweep("accuracy 0.5"))), EventFeed()
    feed.record(Severity.INFO, "peer heard again", peer="attic")
    with daemon(tmp_path, answers, feed), served(tmp_path) as address, visitor(browser) as visit:
        page = visit(address, **DESKTOP)
        page.locator("#runs summary").first.click()
        page.locator(".run td:last-child").first.dblclick(position={"x": 10, "y": 12})
        assert page.evaluate("String(getSelection())") == "accuracy"
        answers |= answers_of(node(runs=sweep("accuracy 0.75")))
        wait_for_text(page, ".run td:last-child", "accuracy 0.75")
        assert page.evaluate("String(getSelection())") == "accuracy"
        assert "--dataset_name beans" in page.locator(".run").first.inner_text()
        page.locator("#events li span").dblclick(position={"x": 10, "y": 10})
        feed.record(Severity.INFO, "peer heard again", peer="pi")
        wait_for_text(page, "#events", "pi is reachable.*attic is reachable")
        assert page.evaluate("String(getSelection())") == "attic"


@pytest.mark.parametrize("screen", [DESKTOP, {"viewport": {"width": 780, "height": 900}}, PHONE])
def test_long_run_id_stays_in_its_cell(browser: Any, tmp_path: Path, screen: Any) -> None:
    (tmp_path / IDENTITY).touch()
    answers = answers_of(node(runs=sweep("epoch 30 of 30, loss 0.0312, accuracy 0.897 " * 4)))
    with (
        daemon(tmp_path, answers, EventFeed()),
        served(tmp_path) as address,
        visitor(browser) as visit,
    ):
        page = visit(address, **screen)
        overflows = "cells => cells.filter(cell => cell.scrollWidth > cell.clientWidth).length"
        assert page.locator("#runs, .run > *").evaluate_all(overflows) == 0
        assert has_no_text_cut_off(page)

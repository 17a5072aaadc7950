"""The monitoring page, dashboard and alert rules match the metrics that are served.

After changing a metric, regenerate the page's table: python tests/daemon/test_metrics_page.py
"""

import json
import re
from pathlib import Path

import pytest

from greedw_daemon.events.feed import EventFeed
from greedw_daemon.monitoring.endpoint import MetricsEndpoint
from greedw_daemon.monitoring.metrics import METRICS

DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "monitoring.md"
HEADER = "| metric | type | meaning |\n| --- | --- | --- |\n"


def generated() -> str:
    """Return the page's table."""
    rows: list[str] = []
    for family in MetricsEndpoint(EventFeed()).registry.collect():
        if family.samples:
            series, labels = family.samples[0].name, list(family.samples[0].labels)
        else:  # a program's metrics have series only while its job is the newest
            series, labels = family.name, [m.label for m in METRICS if m.name == family.name]
        label = "".join(f"{{{name}}}" for name in labels)
        rows.append(f"| `{series}{label}` | {family.type} | {family.documentation} |\n")
    return "".join(rows)


def test_page_lists_every_metric_as_it_is_served() -> None:
    listed = PAGE.read_text(encoding="utf-8").partition(HEADER)[2]
    assert listed == generated(), "run: python tests/daemon/test_metrics_page.py"


@pytest.mark.parametrize("name", ["grafana-dashboard.json", "alerts.yml"])
def test_dashboard_and_alerts_use_only_existing_metrics(name: str) -> None:
    used = set(re.findall(r"\bgreedw_[a-z_]+", (DOCS / name).read_text(encoding="utf-8")))
    assert len(used) > 5
    assert used - set(re.findall(r"`(greedw_[a-z_]+)", generated())) == set()


def test_dashboard_can_be_imported() -> None:
    panels = json.loads((DOCS / "grafana-dashboard.json").read_text(encoding="utf-8"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert all(panel["targets"] and panel["title"] for panel in panels)


def main() -> None:
    """Regenerate the page's table."""
    before, header, _ = PAGE.read_text(encoding="utf-8").partition(HEADER)
    PAGE.write_text(before + header + generated(), encoding="utf-8")


if __name__ == "__main__":
    main()

"""Take the screenshots of ``greedw web`` for the README and the docs.

    python benchmarks/pictures.py docs          # with playwright and Debian's chromium

Four emulated machines of different speeds train on this host. One is killed and restarted.
"""

import argparse
import base64
import contextlib
import shutil
import subprocess
import sys
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

from playwright.sync_api import sync_playwright

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from support import Training

MACHINES: Final = {
    "desk": NodeConditions(200, 200, 16),
    "laptop": NodeConditions(150, 150, 20),
    "attic": NodeConditions(200, 200, 32),
    "pi": NodeConditions(150, 150, 48),
}
JOB: Final = {
    "kind": "mnist-cnn",
    "batch": 256,
    "learning_rate": 0.02,
    "epochs": 100,
}
PICTURES: Final[dict[str, dict[str, Any]]] = {
    "web.webp": {"viewport": {"width": 1040, "height": 900}, "color_scheme": "light"},
    "web-phone.webp": {
        "viewport": {"width": 390, "height": 844}, "color_scheme": "dark", "is_mobile": True,
        "device_scale_factor": 2,
    },
}  # fmt: skip
"""Browser settings by screenshot name."""

QUALITY: Final = 85
MARGIN: Final = 12
STARTS_S: Final = 60.0


def main() -> None:
    """Train and take the screenshots."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("directory", type=Path, help="output directory")
    options.add_argument(
        "--minutes", type=float, default=3.0, help="training time before the shots"
    )
    given = options.parse_args()
    with LocalCluster(list(MACHINES)) as cluster:
        set_conditions(cluster, MACHINES)
        cluster.start()
        cluster.form("home")
        job = Training.start(cluster, cluster.first, **JOB)
        job.wait_for_rounds([cluster.first], 1, STARTS_S)
        part_s = 60 * given.minutes / 4
        for change in (None, cluster.daemons["attic"].kill, lambda: cluster.start("attic"), None):
            if change is not None:
                change()
            time.sleep(part_s)
        with serve_dashboard(cluster.first.state_dir) as address:
            take_screenshots(address, given.directory)


@contextlib.contextmanager
def serve_dashboard(state_dir: Path) -> Generator[str]:
    """Run ``greedw web`` for a node and yield its URL."""
    command = ["web", "--listen", "127.0.0.1:0", "--state-dir", str(state_dir)]
    with subprocess.Popen(  # noqa: S603 - our own interpreter and module
        [sys.executable, "-m", "greedw_cli", *command], stdout=subprocess.PIPE, text=True
    ) as web:
        assert web.stdout is not None
        yield web.stdout.readline().strip()
        web.terminate()


def take_screenshots(address: str, directory: Path) -> None:
    """Take all screenshots of the dashboard. None of them shows the URL."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        for name, settings in PICTURES.items():
            context = browser.new_context(locale="en-GB", **settings)
            page = context.new_page()
            page.goto(address)
            page.wait_for_selector("#events li")
            parameters = {"format": "webp", "quality": QUALITY}
            if not settings.get("is_mobile"):  # crop below the machines card
                machines = page.locator("#machines").bounding_box()
                assert machines is not None
                height = round(machines["y"] + machines["height"] + MARGIN)
                page.set_viewport_size({"width": settings["viewport"]["width"], "height": height})
            taken = context.new_cdp_session(page).send("Page.captureScreenshot", parameters)
            (directory / name).write_bytes(base64.b64decode(taken["data"]))
        browser.close()


if __name__ == "__main__":
    main()

"""Trains on unequal machines with several plans and settings, and prints what each is worth.

    python benchmarks/unequal.py                    # Mnist-CNN on four machines, to 90 %
    python benchmarks/unequal.py --nodes 8 --slow-all 48 --rivals greedw,ring,star

``greedw bench train`` does the work, in a lab of machines of speed 1, 1, 0.5, 0.25, and so on, that
send and receive alike. All are slowed by one factor more, so that computing takes about as long as
sending, and none waits for a core of this machine. Each rival trains the same samples.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from report import table

RIVALS: Final = {
    "greedw": ("greedw", "adaptive", "on", "off"),
    "stealing": ("greedw", "adaptive", "on", "on"),
    "undivided": ("greedw", "adaptive", "off", "off"),
    "equal": ("greedw", "equal", "on", "off"),
    "ring": ("ring", "equal", "on", "off"),
    "star": ("star", "equal", "on", "off"),
    "server": ("star", "equal", "off", "off"),
}
"""Plan, shares, division (a gradient is sent while it is computed) and stealing, by name."""

HEAD: Final = ("model", "plan", "shares", "overlap", "stealing", "round", "idle", "time to target")
SPEEDS: Final = ({"count": 2}, {"slow": 2}, {"slow": 4})


def main() -> int:
    """Train with each rival, and print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--mbit", type=float, default=50.0)
    parser.add_argument("--slow-all", type=float, default=24.0)
    parser.add_argument("--models", default="mnist-cnn", metavar="A,B")
    parser.add_argument("--batch", type=int, help="by default what suits the model")
    parser.add_argument("--rounds", type=int, default=100, help="at most")
    parser.add_argument("--target", type=float, default=0.9, help="the accuracy that ends a run")
    parser.add_argument("--rivals", default=",".join(RIVALS), metavar="A,B")
    options = parser.parse_args()
    rivals = options.rivals.split(",")
    if unknown := [name for name in rivals if name not in RIVALS]:
        parser.error(f"--rivals: {unknown[0]} is none of {', '.join(RIVALS)}")
    rows: list[list[str]] = []
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "unequal.json")
        link = {"up_mbit": options.mbit, "down_mbit": options.mbit}
        profile.write_text(json.dumps({"about": "", "nodes": [s | link for s in SPEEDS]}))
        for model in options.models.split(","):
            for name in rivals:
                told = train(options, model, RIVALS[name], profile)
                if told is None:
                    return 1
                rows.append([model, *RIVALS[name], *told])
    sys.stdout.write(table(HEAD, rows))
    return 0


def train(
    options: argparse.Namespace, model: str, rival: tuple[str, ...], profile: Path
) -> list[str] | None:
    """Return what a run came to, None if it failed; the command has said why."""
    told = {
        "--nodes": options.nodes,
        "--slow-all": options.slow_all,
        "--rounds": options.rounds,
        "--target": options.target,
        "--profiles": profile,
        "--models": model,
        "--output": profile.parent / "runs",
        **dict(zip(("--plans", "--shares", "--division", "--stealing"), rival, strict=True)),
    }
    if options.batch:
        told["--batch"] = options.batch
    command = [sys.executable, "-m", "greedw_cli", "bench", "train", "--json"]
    command += [str(word) for option in told.items() for word in option]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)  # noqa: S603
    if done.returncode:
        return None
    run: dict[str, Any] = json.loads(done.stdout)["runs"][0]
    idle = sum(run["idle"].values()) / len(run["idle"])
    target_s = run["time_to_target_s"]
    return [
        f"{run['round_ms_median'] / 1000:.2g} s",
        f"{100 * idle:.0f} %",
        "-" if target_s is None else f"{target_s:.0f} s",
    ]


if __name__ == "__main__":
    sys.exit(main())

"""Compare plans and settings on machines of unequal speed.

    python benchmarks/unequal.py                    # Mnist-CNN on four machines, to 90 %
    python benchmarks/unequal.py --nodes 8 --slow-all 48 --rivals greedw,ring,star

Runs ``greedw bench train`` in a lab with symmetric links and relative speeds of 1, 1, 0.5 and 0.25,
repeated. A common slowdown factor makes computation take about as long as communication, and keeps
the nodes from competing for the host's cores. Each variant trains on the same samples.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from report import spread, table

VARIANTS: Final = {
    "greedw": ("greedw", "adaptive", "on", "off"),
    "stealing": ("greedw", "adaptive", "on", "on"),
    "undivided": ("greedw", "adaptive", "off", "off"),
    "equal": ("greedw", "equal", "on", "off"),
    "ring": ("ring", "equal", "on", "off"),
    "star": ("star", "equal", "on", "off"),
    "server": ("star", "equal", "off", "off"),
}
"""Plan, shares, overlap of computation and communication, and work stealing, by name."""

HEAD: Final = ("model", "plan", "shares", "overlap", "stealing", "round", "idle", "time to target")
SPEEDS: Final = ({"count": 2}, {"slow": 2}, {"slow": 4})


def main() -> int:
    """Train with each variant and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--mbit", type=float, default=50.0)
    parser.add_argument("--slow-all", type=float, default=24.0)
    parser.add_argument("--models", default="mnist-cnn", metavar="A,B")
    parser.add_argument("--batch", type=int, help="default: depends on the model")
    parser.add_argument("--rounds", type=int, default=100, help="maximum rounds per run")
    parser.add_argument("--target", type=float, default=0.9, help="the accuracy that ends a run")
    parser.add_argument("--rivals", default=",".join(VARIANTS), metavar="A,B")
    options = parser.parse_args()
    rivals = options.rivals.split(",")
    if unknown := [name for name in rivals if name not in VARIANTS]:
        parser.error(f"--rivals: unknown variant {unknown[0]}; choose from {', '.join(VARIANTS)}")
    rows: list[list[str]] = []
    with tempfile.TemporaryDirectory() as directory:
        profile = Path(directory, "unequal.json")
        link = {"up_mbit": options.mbit, "down_mbit": options.mbit}
        profile.write_text(json.dumps({"about": "", "nodes": [s | link for s in SPEEDS]}))
        for model in options.models.split(","):
            for name in rivals:
                cells = train(options, model, VARIANTS[name], profile)
                if cells is None:
                    return 1
                rows.append([model, *VARIANTS[name], *cells])
    columns = len(HEAD) - all(row[-1] == "-" for row in rows)  # no run has reached the target
    sys.stdout.write(table(HEAD[:columns], [row[:columns] for row in rows]))
    return 0


def train(
    options: argparse.Namespace, model: str, variant: tuple[str, ...], profile: Path
) -> list[str] | None:
    """Return the table cells of one run, or None if the command failed and printed an error."""
    flags = {
        "--nodes": options.nodes,
        "--slow-all": options.slow_all,
        "--rounds": options.rounds,
        "--target": options.target,
        "--profiles": profile,
        "--models": model,
        "--output": profile.parent / "runs",
        **dict(zip(("--plans", "--shares", "--division", "--stealing"), variant, strict=True)),
    }
    if options.batch:
        flags["--batch"] = options.batch
    command = [sys.executable, "-m", "greedw_cli", "bench", "train", "--json"]
    command += [str(word) for option in flags.items() for word in option]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)  # noqa: S603
    if done.returncode:
        return None
    run: dict[str, Any] = json.loads(done.stdout)["runs"][0]
    idle = sum(run["idle"].values()) / len(run["idle"])
    target_s = run["time_to_target_s"]
    return [
        spread(run["round_ms"], "ms", 0),
        f"{100 * idle:.0f} %",
        "-" if target_s is None else f"{target_s:.0f} s",
    ]


if __name__ == "__main__":
    sys.exit(main())

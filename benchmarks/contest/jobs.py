"""One timed job of greedw, started through the command line like a user's job."""

import json
import math
import re
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from contest.machines import SLOWDOWNS
from contest.results import Curve, Measurement, cost_to
from greedw_p2p.errors import DaemonError
from loss_workloads import WARMUP_STEPS, WORKLOADS
from network.cluster import BedCluster, CommandError
from network.peers import clean_environment
from support import ENDED

BENCHMARKS: Final = Path(__file__).parent.parent
SCRIPTS: Final = frozenset({"finetune"})
"""Workloads that run as scripts, with ``greedw run``."""

START_S: Final = 300.0
END_S: Final = 60.0
POLL_S: Final = 0.5

_TIME: Final = r"([\d.,]+) (m?s)"
_LOCAL_ROUND: Final = re.compile(rf"A round takes about {_TIME}")
_EXACT_ROUND: Final = re.compile(rf"{_TIME} per step of progress")


@dataclass(frozen=True, slots=True)
class Job:
    """A job's hyperparameters, as for one machine, and the further options of its command."""

    workload: str
    rate: float
    seed: int
    steps: int
    evaluate_steps: int
    options: Sequence[str] = ()

    def arguments(self) -> list[str]:
        """Return the arguments of ``greedw``."""
        shared = [f"--lr={self.rate}", f"--seed={self.seed}", f"--steps={self.steps}"]
        if self.workload in SCRIPTS:
            script = [str(BENCHMARKS / "loss_workloads.py"), self.workload]
            own = [*shared, f"--evaluate-steps={self.evaluate_steps}"]
            return ["run", *self.options, *script, *own]
        own = [f"--batch={WORKLOADS[self.workload].batch}", "--optimizer=adamw"]
        own += [f"--warmup-rounds={WARMUP_STEPS}", f"--evaluate-rounds={self.evaluate_steps}"]
        program = str(BENCHMARKS / "loss_program.py")
        return ["train", program, *shared, *own, *self.options, "--", self.workload]

    def run(self, cluster: BedCluster, limit_s: float) -> Measurement:
        """Train until the target loss, the last step or ``limit_s``, and describe the run.

        Times count from the start of the first round.

        Raises:
            CommandError: the job failed or did not start.
        """
        daemon = cluster.daemons[0]
        output = daemon.state_dir.with_name("job.log")
        with output.open("wb") as file:
            progress = _Progress(daemon.state_dir, output, is_script=self.workload in SCRIPTS)
            process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                cluster.command_line(0, *self.arguments()),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                env=clean_environment(),
            )
        try:
            self._wait(process, progress, limit_s)
            try:
                daemon.call("stop", timeout_s=END_S, job=progress.job)
            except DaemonError:
                if (daemon.newest_job() or {}).get("state") not in ENDED:
                    raise
            process.wait(END_S)
        finally:
            process.kill()
            process.wait()
        return self._describe(progress)

    def _wait(
        self, process: subprocess.Popen[bytes], progress: "_Progress", limit_s: float
    ) -> None:
        target, start_by_s = WORKLOADS[self.workload].target, time.time() + START_S
        while process.poll() is None:
            time.sleep(POLL_S)
            if not progress.has_started():
                if time.time() > start_by_s:
                    break
            elif time.time() > progress.start_s + limit_s + progress.evaluation_interval_s() or (
                math.isfinite(cost_to(progress.curve(), target))
            ):
                return
        if process.returncode != 0 or not progress.has_started():
            what = " ".join(self.arguments())
            raise CommandError(f"greedw {what} failed or did not start:\n{progress.text()[-2000:]}")

    def _describe(self, progress: "_Progress") -> Measurement:
        workload, rounds = WORKLOADS[self.workload], progress.metrics("round")
        if not rounds:
            raise CommandError(f"job {progress.job} completed no round:\n{progress.text()[-2000:]}")
        samples, seconds = sum(r["samples"] for r in rounds), rounds[-1]["time"] - progress.start_s
        sample_s = workload.pass_s(1) - workload.pass_s(0)
        if samples > seconds * sum(1 / ((each - 1) * sample_s) for each in SLOWDOWNS):
            raise CommandError(f"job {progress.job} was faster than its machines' slowdown allows")
        return {
            "step_s": seconds / samples * workload.batch,
            "round_s": seconds / len(rounds),
            "predicted_round_s": predicted_round_s(progress.text()),
            "round_samples": round(samples / len(rounds)),
            "nodes": fmean(each["nodes"] for each in rounds),
            "output": [line for line in progress.text().splitlines() if " per " in line],
            "curve": progress.curve(),
        }


def predicted_round_s(output: str) -> float | None:
    """Return the round time that a command printed for its chosen mode, if any."""
    found = _LOCAL_ROUND.search(output) or _EXACT_ROUND.search(output)
    return found and float(found[1].replace(",", "")) / (1000 if found[2] == "ms" else 1)


class _Progress:
    """The next job of a node, as its files and the command's output show it."""

    def __init__(self, state_dir: Path, output: Path, *, is_script: bool) -> None:
        self.job = ""
        self.start_s = time.time()
        """Unix time at which the job started; until then, at which it was submitted."""

        self._state_dir = state_dir
        self._output = output
        self._is_script = is_script

    def has_started(self) -> bool:
        for event in [] if self.job else _json_lines(self._state_dir / "events.jsonl"):
            if event["event"] == "job started" and event["time"] > self.start_s:
                self.job, self.start_s = event["fields"]["job"], event["time"]
        return bool(self.job)

    def text(self) -> str:
        return self._output.read_text(encoding="utf-8", errors="replace")

    def metrics(self, event: str) -> list[dict[str, Any]]:
        lines = _json_lines(self._state_dir / "metrics" / f"{self.job}.jsonl")
        return [line for line in lines if line["event"] == event]

    def curve(self) -> Curve:
        lines = _json_lines(self._output) if self._is_script else self.metrics("evaluation")
        return [(line["time"] - self.start_s, line["loss"] or math.inf) for line in lines]

    def evaluation_interval_s(self) -> float:
        """Return the longest time between evaluations, by which one may confirm an earlier loss."""
        return max((b[0] - a[0] for a, b in pairwise(self.curve())), default=0.0)


def _json_lines(path: Path) -> list[dict[str, Any]]:
    """Return the complete lines of a growing file that are JSON objects."""
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines if line.startswith(b'{"')]

"""The safety checks of pending jobs. They use only the effects and the script's resume points."""

from collections import Counter

from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.config import Config, config_for_job
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId


class PendingViolationError(Exception):
    """An invariant of pending jobs does not hold."""


def require(condition: object, violation: str) -> None:
    """Raise PendingViolationError unless a condition holds."""
    if not condition:
        raise PendingViolationError(violation)


def check_refusers(
    start: fx.StartJob, config: Config, refusers: set[NodeId], unsuitable: set[NodeId]
) -> None:
    """Check a start against the refusals that its submitter has received."""
    left_out = set(start.left_out)
    require(refusers & unsuitable <= left_out, "a job includes an unsuitable member")
    require(refusers - left_out <= set(start.late_nodes), "a start waits for a refusing member")
    able = [member for member in config.ids if member.node not in refusers | left_out]
    require(config_for_job(config, left_out).is_quorum(able), "a quorum needs a refusing member")
    require(
        left_out <= unsuitable or not config.is_quorum(able),
        "a temporary refusal excludes a member although the others are a quorum",
    )


class PendingOracle:
    """Checks each analysis and each start."""

    def __init__(self, *, has_faults: bool) -> None:
        self.resume_points: dict[JobId, set[int]] = {}
        """The steps after which the script could follow each job that it has not withdrawn."""

        self._has_faults = has_faults
        self._analyses = Counter[JobId]()

    def on_probe(self, job: JobId, probe: fx.ProbeJob, node: NodeId) -> None:
        """Check a request for an admission and an analysis."""
        require(not probe.assignment.offer.is_observing, "a worker is admitted without a reference")
        if probe.findings is not None:
            require(not probe.findings.is_partial, "partial findings are shared")
        elif not self._has_faults:
            self._analyses[job] += 1
            require(self._analyses[job] == 1, "a job is analyzed twice without a fault")
            require(node != probe.assignment.origin, "the origin analyzes although a member can")

    def on_submission(self, start: fx.StartJob, known: LogPlace) -> None:
        """Check a start against the submitter's knowledge of the log."""
        require(not known.is_in_log, "a job is started a second time")
        findings = None if start.spec.program is None else start.spec.program.findings
        require(findings and not findings.is_partial, "a job starts from partial findings")

    def on_start(self, spec: JobSpec) -> None:
        """Check a job that enters the log."""
        points = self.resume_points.get(spec.id)
        require(
            points is None or spec.first_round in points,
            f"a job starts after step {spec.first_round}, whose resume point the script lacks",
        )

"""Collects the members' reasons for refusing a job into one message, with equal reasons grouped."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.scheduling.exclusions import exclusion_error
from greedw_p2p.cluster.node.scheduling.job_data import join_names
from greedw_p2p.config import Config, config_for_job
from greedw_p2p.description.kinds import PROGRAM, training_kinds
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis, primary_diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TEXT_CHARS_MAX

ANSWER_WAIT_US: Final = 2_000_000
"""Time that the leader waits for the other members' answers after the first refusal."""

LOADING_WAIT_US: Final = 60_000_000
"""Time that the leader waits for members that are loading a user's program or data. A member that
is not permitted to run programs refuses immediately, but a missing file is detected only after
PyTorch has been imported."""

ADMISSION_HINT: Final = (
    "Too few machines compute the script's results. Give them the same files, variables and "
    "package versions as the script."
)

_OVERHEAD_CHARS: Final = 100
"""Characters reserved for the text around each reason, excluding the names."""

_SHARED_REASONS: Final = {
    Cause.PROGRAMS_FORBIDDEN: "they do not run programs submitted on other machines, so packages "
    "and data were not checked yet. If their owners trust the cluster, run on each: "
    "greedw up --programs --packages"
}
"""The texts for several machines with one cause, whose own reasons differ only in their names."""


_CAUSES_WITH_REMEDIES: Final = frozenset({
    Cause.MISSING_CREDENTIALS, Cause.MISSING_MODULE, Cause.MISSING_PACKAGES, Cause.NEEDS_RESTART,
    Cause.PROGRAMS_FORBIDDEN,
})  # fmt: skip
"""Their reasons say how the machine can take part, so excluding it is not recommended too."""


class Refusal(NamedTuple):
    """One machine's refusal of a job."""

    machine: str
    reason: str
    cause: Cause


def needs_all_answers(spec: JobSpec) -> bool:
    """Return whether a job has a program or data of its own, which any member may lack."""
    return spec.kind == PROGRAM or bool(spec.data_dir)


def left_out_note(name: str, reason: str, cause: Cause = Cause.UNSPECIFIED) -> str:
    """Return the user's note for a refusal that does not fail a job; empty for any other."""
    return f"{name} is left out: {reason}"[:TEXT_CHARS_MAX] if cause.leaves_member_out else ""


@dataclass(slots=True)
class Refusals:
    """The members that cannot run a submitted job, with their reasons."""

    left_out: tuple[NodeId, ...] = ()
    """The nodes that were found unsuitable before the job was submitted."""

    reasons: dict[MemberId, str] = field(default_factory=dict[MemberId, str])
    _diagnoses: dict[MemberId, Diagnosis] = field(default_factory=dict[MemberId, Diagnosis])
    _first_refusal_us: int = 0

    def add(self, member: MemberId, reason: str, diagnosis: Diagnosis, now_us: int) -> None:
        """Record a member's refusal."""
        if not self.reasons:
            self._first_refusal_us = now_us
        self.reasons[member] = reason
        self._diagnoses[member] = diagnosis

    @property
    def diagnosis(self) -> Diagnosis:
        """The diagnosis of a job that fails because of these refusals."""
        return primary_diagnosis(self._diagnoses.values())

    @property
    def unsuitable_nodes(self) -> tuple[NodeId, ...]:
        """The nodes that have an unsuitable device or have failed admission, sorted."""
        nodes = {m.node for m, one in self._diagnoses.items() if one.cause.is_unsuitable}
        return tuple(sorted(nodes.union(self.left_out)))

    def config_for(self, config: Config, spec: JobSpec) -> Config:
        """Return the config in which the job would run."""
        return config_for_job(config, spec.exclusion.among(config.nodes) + self.unsuitable_nodes)

    def are_tolerated(self, origin: MemberId, late_nodes: Collection[NodeId]) -> bool:
        """Return whether each refusal only leaves its member out, and is not the submitter's.

        The job does not wait for ``late_nodes``, so it must not depend on the time of their answer.
        """
        return all(
            member != origin and (diagnosis.cause.leaves_member_out or member.node in late_nodes)
            for member, diagnosis in self._diagnoses.items()
        )

    def should_decline(self, awaited: Sequence[MemberId], now_us: int, *, is_loading: bool) -> bool:
        """Return whether to decline the job now.

        ``is_loading`` means that an awaited member is still loading the job.
        """
        has_timed_out = now_us - self._first_refusal_us >= (
            LOADING_WAIT_US if is_loading else ANSWER_WAIT_US
        )
        return bool(self.reasons) and (has_timed_out or not awaited)

    def text(
        self, context: Context, spec: JobSpec, origin: MemberId, awaited: Sequence[MemberId]
    ) -> str:
        """Return the refusal for the job's user; the ``awaited`` members have not answered."""
        groups = grouped(
            sorted(
                Refusal(context.name_of(member.node), reason, self._diagnoses[member].cause)
                for member, reason in self.reasons.items()
            )
        )
        others = [member for member, one in self._diagnoses.items() if not _has_remedy(one)]
        ending = "" if origin in self.reasons else _exclusion_hint(context, spec, others)
        if others and not ending:
            ending = self._unsuitable_hint(context, spec)
        if awaited and needs_all_answers(spec):
            names = join_names(sorted(context.name_of(member.node) for member in awaited))
            ending = f"\nNot checked (no answer in time): {names}{ending}"
        chars_per_group = (TEXT_CHARS_MAX - len(ending)) // len(groups)
        lines = [
            (
                f"{names} cannot run it: "
                f"{reason[: max(chars_per_group - len(names) - _OVERHEAD_CHARS, 0)]}"
            )
            for names, reason in groups
        ]
        return ("\n".join(lines) + ending)[:TEXT_CHARS_MAX]

    def _unsuitable_hint(self, context: Context, spec: JobSpec) -> str:
        """Return what to do if too few members are suitable; otherwise empty."""
        if (config := context.config) is None or not self.unsuitable_nodes:
            return ""
        without = {*spec.exclusion.among(config.nodes), *self.unsuitable_nodes}
        if self.diagnosis.cause is Cause.NOT_ADMITTED:
            return f"\n{ADMISSION_HINT}"
        if without.issuperset(config.nodes):
            return "\nNo machine of the job can run it. Change the script, or add a machine."
        error = exclusion_error(config, without, context.name_of)
        return error and (
            f"\nToo few machines can run it: {error}. Change the script, or put a suitable GPU "
            "first in that machine's CUDA_VISIBLE_DEVICES."
        )


def _has_remedy(diagnosis: Diagnosis) -> bool:
    return diagnosis.has_remedy or diagnosis.cause in _CAUSES_WITH_REMEDIES


def grouped(refusals: Iterable[Refusal]) -> list[tuple[str, str]]:
    """Return each distinct reason once, after the names of its machines."""
    groups: dict[str, list[Refusal]] = {}
    for refusal in refusals:
        groups.setdefault(_SHARED_REASONS.get(refusal.cause, refusal.reason), []).append(refusal)
    return [
        (join_names([one.machine for one in group]), shared if len(group) > 1 else group[0].reason)
        for shared, group in groups.items()
    ]


def _exclusion_hint(context: Context, spec: JobSpec, refused: Collection[MemberId]) -> str:
    """Return a hint to train without the refusing members, if the job allows that."""
    config = context.config
    if config is None or not refused or spec.kind not in {*training_kinds(), PROGRAM}:
        return ""
    without = {*spec.exclusion.among(config.nodes), *(member.node for member in refused)}
    if exclusion_error(config, without, str):
        return ""
    names = sorted(context.name_of(member.node) for member in refused)
    pronoun = "it" if len(names) == 1 else "them"
    return f"\nTo train without {pronoun}: {' '.join(f'--without {name}' for name in names)}"

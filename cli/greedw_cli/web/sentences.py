"""How it goes, in plain words: one word, one sentence, and what can be done now."""

import re
from typing import Final, NamedTuple

from greedw_cli import figures
from greedw_cli.jobs.job_words import loss_text, score_text, skipped_text, words_of
from greedw_cli.observation.status import HEALTHY, describe, verdict_of
from greedw_cli.seen import JobSeen, NodeSeen, newest_job, unwell
from greedw_p2p.jobs.kinds import PROGRAM, ranks_nodes
from greedw_p2p.jobs.spec import Reduction
from greedw_p2p.node.telling.explanation import BurdenStatus

ENDED: Final = frozenset({"finished", "stopped", "failed", "paused", "interrupted"})

_TONES: Final = {
    "healthy": "good", "ready": "good", "finished": "good",
    "frozen": "bad", "failed": "bad", "no daemon": "bad", "no answer": "bad",
    "stopped": "calm", "preparing": "calm", "joining": "calm", "starting": "calm", "new": "calm",
}  # fmt: skip
"""What a word's colour is to say; all others are a warning."""

_ROUTINE: Final = frozenset(
    {
        "members", "dials out", "left out", "job", "work", "balance", "tree", "checkpoint",
        "last event", "next", "warning",
    }
)  # fmt: skip
"""Lines of ``greedw status`` that say nothing is wrong, or what the page shows elsewhere."""

_LAST_CLAUSE: Final = re.compile(r"(?:(.*)[.;] )?(.*)", re.DOTALL)

_BYTES: Final = {
    Reduction.FLOAT32: "",
    Reduction.EXACT: "sums are exact",
    Reduction.INT8: "sums travel in 8 bits",
}


class Headline(NamedTuple):
    """One word with its tone, and one sentence."""

    word: str
    tone: str
    sentence: str


class NextStep(NamedTuple):
    """Something that can be done now, and the command for it."""

    what: str
    command: str


def headline(word: str, sentence: str) -> Headline:
    """Return a word with its tone."""
    return Headline(word, _TONES.get(word, "warn"), sentence)


def headline_of(node: NodeSeen) -> Headline:
    """Say how it goes."""
    verdict, job = verdict_of(node), newest_job(node)
    if verdict in {"joining", "leaving", "left", "frozen"}:
        return headline(verdict, _capital(dict(describe(node, None))[verdict]))
    if verdict == "waiting":
        reason = node.pause or (job.reason if job is not None else "")
        return headline(verdict, _capital(reason or "somebody must return"))
    members, away = len(node.members), len(unwell(node.members))
    machines = figures.plural(members, "machine")
    if job is None:
        here = f"{members - away} of {machines}" if away else machines
        here += " is ready" if members == 1 else " are ready"
        return headline("ready" if verdict == HEALTHY else verdict, f"{here}. Nothing runs yet.")
    if job.state in ENDED:
        # A cluster is healthy also after a job was stopped; whoever looks here asks for the job.
        word = job.state if verdict in {HEALTHY, job.state} else verdict
        ended = headline(word, _ended(job))
        is_flawed = bool(job.lesson or job.skips)
        return ended._replace(tone="warn") if is_flawed and ended.tone == "good" else ended
    if job.state == "preparing":
        told = "every machine loads the data and compiles what it computes with"
        return headline("preparing", f"{name_of(job)} begins: {told}.")
    return headline(verdict, _running(node, job, members - away, machines))


def _running(node: NodeSeen, job: JobSeen, here: int, machines: str) -> str:
    verb, works = ("runs", "computes") if ranks_nodes(job.kind) else ("trains", "trains")
    alone = "" if job.ways is None else job.ways.alone
    if alone and len(node.members) > 1:
        others = "the other one follows" if len(node.members) == 2 else "the others follow"
        return f"{alone} {works} {name_of(job)} alone: that is sooner, and {others} with its state."
    resting = () if job.ways is None else job.ways.resting
    if resting:
        rests = "rests" if len(resting) == 1 else "rest"
        works_on = figures.plural(here - len(resting), "machine")
        told = figures.listing(resting)
        return f"{name_of(job)} {verb} on {works_on}: {told} {rests}, as that is sooner."
    where = machines if here == len(node.members) else f"{here} of {machines}"
    if len(node.members) == 1:
        where = node.name
    return f"{name_of(job)} {verb} on {where}."


def _remedy(job: JobSeen) -> tuple[str, NextStep]:
    """Return why a job has ended, and how to go on with it, which the reason may say as well."""
    before, found, after = job.reason.rpartition("greedw resume ")
    # A failed job's reason is a program's error, which must not supply a command.
    if not found or job.state == "failed":
        return job.reason, NextStep("Go on from the newest checkpoint", f"greedw resume {job.id}")
    clauses = _LAST_CLAUSE.fullmatch(before.rstrip(": "))
    assert clauses is not None, "the pattern matches any text"
    reason, what = clauses.groups("")
    return reason, NextStep(_capital(what), found + after)


def _ended(job: JobSeen) -> str:
    if job.state == "finished":
        score = loss_text(job) if job.accuracy is None else score_text(job)
        but = ", but has learnt nothing" if job.lesson else ""
        return f"{name_of(job)} is done{but}: {score}."
    after = f"{name_of(job)} {'is' if job.state == 'paused' else 'was'} {job.state}"
    after = f"{name_of(job)} failed" if job.state == "failed" else after
    reason, _ = _remedy(job)
    reason = f": {reason}" if reason and not _is_long(reason) else "."
    return f"{after} after round {job.round:,}{reason}"


def _is_long(reason: str) -> bool:
    """Tell whether it is no part of a sentence, such as where a program failed on each machine."""
    return "\n" in reason


def trouble_of(node: NodeSeen, burden: BurdenStatus | None) -> list[tuple[str, str]]:
    """Return what is wrong, by a word each, and in the end what to do."""
    verdict = verdict_of(node)
    lines = describe(node, None, burden)
    found = [(word, text) for word, text in lines[1:] if word not in _ROUTINE]
    job = newest_job(node)
    if job is not None and job.state in ENDED:
        reason, _ = _remedy(job)
        found += [("why", reason)] if _is_long(reason) else []
        found += [("result", job.lesson)] if job.lesson else []
    if job is not None:
        # The page shows the reason of a job only when the job has ended.
        shown = job.reason if job.state in ENDED else ""
        causes = [skip.text for skip in job.skips if skip.cause not in shown]
        found += [("warning", text) for text in (*causes, skipped_text(job)) if text]
    if node.checkpoint is not None and node.checkpoint.error:
        found.append(("checkpoint", f"not written: {node.checkpoint.error}"))
    if verdict in {"degraded", "frozen", "waiting"}:
        found += [(word, text) for word, text in lines if word == "next"]
    return found


def steps_of(node: NodeSeen, *, has_checkpoint: bool = True) -> list[NextStep]:
    """Return what can be done with a job's result, or with a cluster that has no job.

    A job that ended early has no checkpoint here: then it cannot be resumed or saved.
    """
    job = newest_job(node)
    if not any(member.is_self for member in node.members):
        return []
    if job is None:
        return [
            NextStep("Train a model that comes with greedw", "greedw train mnist-2nn"),
            NextStep("or one of your own", "greedw train model.py"),
            NextStep("Add a machine: here", "greedw invite"),
            NextStep("and on the new one", "greedw join TOKEN"),
        ]
    if job.state not in ENDED:
        return []
    is_ranking = ranks_nodes(job.kind)
    file = "ranks.tsv" if is_ranking else "model.safetensors"
    what = "Save the ranks" if is_ranking else "Save the model"
    save = NextStep(what, f"greedw export {job.id} -o {file}")
    if job.state == "finished":
        ask = "greedw predict" if job.kind == PROGRAM else "greedw predict FILE"
        return [save] if is_ranking else [save, NextStep("Try it on new samples", ask)]
    steps = (
        [NextStep("See what the machine's log says", "greedw logs")]
        if job.state == "failed"
        else []
    )
    if not has_checkpoint or (job.state == "failed" and job.kind == PROGRAM):
        # What is resumed goes on with the program that it had.
        what = "Mend the program, and start it again" if job.kind == PROGRAM else "Start it again"
        command = "greedw pagerank FILE" if is_ranking else f"greedw train {job.kind}"
        steps.append(NextStep(what, "greedw train FILE" if job.kind == PROGRAM else command))
    if has_checkpoint:
        _, again = _remedy(job)
        steps += [again] if job.state == "failed" else [again, save]
    return steps


def name_of(job: JobSeen) -> str:
    """Return what people call a job: its kind, or the file of their program."""
    return str(job.id).rpartition("-")[0] or job.kind


def detail_of(job: JobSeen) -> list[str]:
    """Return how far a job is, in its own terms."""
    found: list[str] = []
    is_counted = not words_of(job.kind).ends_when_done
    if is_counted and job.epochs > 1:
        epoch = min(job.epochs, 1 + job.round * job.epochs // job.rounds)
        found.append(f"epoch {epoch:,} of {job.epochs:,}")
    found.append(f"round {job.round:,} of {'' if is_counted else 'at most '}{job.rounds:,}")
    return [*found, *filter(None, [_BYTES[job.reduction]])]


def about(seconds: float) -> str:
    """Return a time in its two largest units: "3 h 20 min"."""
    minutes = round(seconds / 60)
    if seconds < 90:
        return f"{max(1, round(seconds))} s"
    if minutes < 60:
        return f"{minutes} min"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours} h {minutes} min" if minutes else f"{hours} h"
    days, hours = divmod(round(seconds / 3600), 24)
    return f"{days} d {hours} h" if hours else f"{days} d"


def _capital(text: str) -> str:
    return text[:1].upper() + text[1:]

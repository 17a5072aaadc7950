"""``train``: start a training job, and follow it to its end."""

import base64
import sys
from pathlib import Path
from typing import Annotated, Final, cast

import typer

from greedw_cli import figures
from greedw_cli.apart import daemon_environment
from greedw_cli.console import explain
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect
from greedw_cli.jobs.job_options import PYTHON, order_of
from greedw_cli.jobs.jobs import PREPARE_S, Detach, Submission, Without
from greedw_cli.jobs.program_start import (
    PANEL,
    Arguments,
    Extra,
    PackedProgram,
    Variables,
    refuse_for_others,
)
from greedw_cli.page_place import whole_or_hidden
from greedw_daemon.control.client import ControlClient
from greedw_p2p.jobs.kinds import PROGRAM, TEXT_CNN, training_kinds
from greedw_p2p.jobs.spec import PlanStyle, Reduction
from greedw_p2p.optim.settings import OptimizerKind, ScheduleKind
from greedw_p2p.programs.bundle import digest_of
from greedw_p2p.programs.settings import Precision

_OPTIMIZER = "Optimizer"
_RATE = "Learning rate"
_ACCURACY = "Accuracy"
_TEXT = "text-cnn"


def train(
    context: typer.Context,
    kind: Annotated[
        str | None,
        typer.Argument(
            metavar="FILE|KIND",
            show_default=False,
            help="What to train: a Python file of yours, which defines model(), data() and"
            f" loss(model, batch); or {', '.join(training_kinds())}. Not needed if --config says"
            " it.",
        ),
    ] = None,
    arguments: Arguments = None,
    *,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            help="TOML file with any of these options by their names. Options on the command"
            " line win.",
        ),
    ] = None,
    epochs: Annotated[int | None, typer.Option(help="Passes over the data.")] = None,
    batch: Annotated[
        int | None, typer.Option(help="Samples per round, over all nodes together.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(help="Decides initial parameters and order of samples.")
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            show_default=False,
            help="Folder with the data set; for text-cnn, also a file of labelled texts. Members "
            "that lack it get it from here. Default: the data that comes with greedw.",
        ),
    ] = None,
    reduction: Annotated[
        Reduction | None,
        typer.Option(
            show_default=False,
            help="How gradients are summed. With exact, the result is the same to the last "
            "bit on any number of nodes, whatever fails. With int8, a quarter of the bytes is "
            "sent: for slow links. Default: float32.",
        ),
    ] = None,
    local_steps: Annotated[
        str | None,
        typer.Option(
            metavar="N|auto",
            show_default=False,
            help="Have each node take N steps by itself in a round, for slow links; --batch is then"
            " one step of one node. auto: as many as make up for sending.",
        ),
    ] = None,
    plan: Annotated[
        PlanStyle | None,
        typer.Option(
            show_default=False,
            help="Communication plans that may be used. Default: auto, whatever is predicted"
            " to be fastest.",
        ),
    ] = None,
    stealing: Annotated[
        bool | None,
        typer.Option(
            "--stealing/--no-stealing",
            show_default=False,
            help="Whether fast nodes take over samples of one that falls behind in a round. "
            "Default: no, since it makes all other rounds longer.",
        ),
    ] = None,
    together: Annotated[
        bool | None,
        typer.Option(
            "--together/--no-together",
            show_default=False,
            help="Whether all machines share every round, also where one of them alone would be "
            "done sooner. Default: no.",
        ),
    ] = None,
    max_share: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            help="Largest part of a round that one node computes, as long as enough nodes "
            "take part: 0.5 is half. Default: no limit.",
        ),
    ] = None,
    without: Without = None,
    extra: Extra = None,
    variables: Variables = None,
    micro_batch: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            rich_help_panel=PANEL,
            help="Samples that go through the model at once. Default: 16, or the whole batch if the"
            " loss cannot be split.",
        ),
    ] = None,
    precision: Annotated[
        Precision | None,
        typer.Option(
            show_default=False,
            rich_help_panel=PANEL,
            help="In which numbers the loss is computed. Default: float32.",
        ),
    ] = None,
    embeddings: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            rich_help_panel=_TEXT,
            help="Initial word vectors, in the text format of word2vec and GloVe. Only this "
            "node needs the file. Default: random.",
        ),
    ] = None,
    static: Annotated[
        bool,
        typer.Option("--static", rich_help_panel=_TEXT, help="Do not train the word vectors."),
    ] = False,
    optimizer: Annotated[
        OptimizerKind | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="How parameters are updated. Default: momentum; adam for text-cnn.",
        ),
    ] = None,
    momentum: Annotated[
        float | None,
        typer.Option(
            rich_help_panel=_OPTIMIZER, help="For momentum and nesterov: from 0, below 1."
        ),
    ] = None,
    weight_decay: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="Pulls parameters towards 0. Default: 0.01 for adamw, else 0.",
        ),
    ] = None,
    beta1: Annotated[
        float | None,
        typer.Option(
            "--beta1",
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="For adam and adamw: decay of the mean gradient. Default: 0.9.",
        ),
    ] = None,
    beta2: Annotated[
        float | None,
        typer.Option(
            "--beta2",
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="For adam and adamw: decay of the mean squared gradient. Default: 0.999.",
        ),
    ] = None,
    epsilon: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="For adam and adamw: added to the denominator of each step. Default: 1e-8.",
        ),
    ] = None,
    clip_norm: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="Scale a round's mean gradient down to this norm if it is larger. Default: never.",
        ),
    ] = None,
    lr: Annotated[
        float | None,
        typer.Option("--lr", rich_help_panel=_RATE, help="Learning rate, above 0, at most 1e5."),
    ] = None,
    schedule: Annotated[
        ScheduleKind | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_RATE,
            help="How the learning rate changes over the job. Default: constant.",
        ),
    ] = None,
    warmup_rounds: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_RATE,
            help="Rounds over which the learning rate grows to its full value. Default: 0.",
        ),
    ] = None,
    step_epochs: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_RATE,
            help="With --schedule step: epochs between changes of the learning rate. "
            "Default: a third of all.",
        ),
    ] = None,
    step_factor: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_RATE,
            help="With --schedule step: factor of each change. Default: 0.1.",
        ),
    ] = None,
    evaluate_every: Annotated[
        int | None,
        typer.Option(
            metavar="EPOCHS",
            show_default=False,
            rich_help_panel=_ACCURACY,
            help="Epochs between measurements of the accuracy. Default: 1.",
        ),
    ] = None,
    evaluate_rounds: Annotated[
        int | None,
        typer.Option(
            metavar="ROUNDS",
            show_default=False,
            rich_help_panel=_ACCURACY,
            help="Rounds between measurements of the accuracy; overrides --evaluate-every.",
        ),
    ] = None,
    target_accuracy: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_ACCURACY,
            help="End the job as soon as this accuracy is measured: 0.98 is 98 %. Default: never.",
        ),
    ] = None,
    detach: Detach = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Train a model on all members together, and follow it to the end.

    Options that are not given have defaults that suit the model.
    """
    options = {
        "kind": kind,
        "data": data,
        "embeddings": embeddings,
        "static": static or None,
        "epochs": epochs,
        "batch": batch,
        "seed": seed,
        "lr": lr,
        "micro-batch": micro_batch,
        "precision": precision,
        "reduction": reduction,
        "local-steps": local_steps,
        "plan": plan,
        "stealing": stealing,
        "together": together,
        "max-share": max_share,
        "without": without or None,
        "optimizer": optimizer,
        "momentum": momentum,
        "weight-decay": weight_decay,
        "beta1": beta1,
        "beta2": beta2,
        "epsilon": epsilon,
        "clip-norm": clip_norm,
        "schedule": schedule,
        "warmup-rounds": warmup_rounds,
        "step-epochs": step_epochs,
        "step-factor": step_factor,
        "evaluate-every": evaluate_every,
        "evaluate-rounds": evaluate_rounds,
        "target-accuracy": target_accuracy,
    }
    options |= {"args": arguments or None, "env": variables or None}
    order = order_of(options, config)
    start = [cast("list[str]", order.pop(name, [])) for name in ("args", "env")]
    client = connect(context, state_dir, PREPARE_S)
    is_digits = "data_dir" not in order and order["kind"] != TEXT_CNN
    where = chosen_state_dir(context, state_dir)
    if str(order["kind"]).endswith(PYTHON):
        program = PackedProgram.of(Path(str(order["kind"])), extra or (), *start)
        order |= hand_over(client, program)
        if note := program.shell_note(daemon_environment(where)):
            explain(f"note: {note}")
        is_digits = False
    else:
        refuse_for_others(str(order["kind"]), with_=extra, arguments=start[0], env=start[1])
    if page := whole_or_hidden(where, is_private=sys.stderr.isatty()):
        explain(f"To watch it in a browser: {page}")
    submission = Submission(client, "train", order)
    submission.carry_out(detach=detach, as_json=as_json, embedded=is_digits)


PART_BYTES: Final = 45_000
"""Of a packed program in one line to the daemon, which takes 64 KiB: a third is added there."""


def hand_over(client: ControlClient, program: PackedProgram) -> dict[str, str]:
    """Give a program to the daemon, say what travels, and return what an order says of it."""
    packed = program.packed
    digest = digest_of(packed).hex()
    explain(f"Travels with the job: {program.summary} ({figures.size(len(packed))})")
    for offset in range(0, len(packed), PART_BYTES):
        data = base64.b64encode(packed[offset : offset + PART_BYTES]).decode()
        client.call("program", digest=digest, nbytes=len(packed), offset=offset, data=data)
    return {"kind": PROGRAM, "program": digest, "program_name": program.bundle.main}

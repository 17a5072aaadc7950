"""``greedw train``: start a training job and follow it until it ends."""

import sys
from pathlib import Path
from typing import Annotated, cast

import typer

from greedw_cli.console import print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect
from greedw_cli.dashboard_address import display_url
from greedw_cli.isolation import daemon_environment
from greedw_cli.jobs.job_options import PROGRAM_SUFFIX, build_request
from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, Detach, Fastest, NoQueue, Submission, Without
from greedw_cli.jobs.program_start import (
    PANEL,
    Arguments,
    Extra,
    PackedProgram,
    Variables,
    reject_program_options,
    upload_program,
)
from greedw_p2p.description.kinds import TEXT_CNN, training_kinds
from greedw_p2p.description.mode import PlanStyle, Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, ScheduleKind
from greedw_p2p.description.program_settings import Precision

_OPTIMIZER = "Optimizer"
_LEARNING_RATE = "Learning rate"
_ACCURACY = "Accuracy"
_TEXT = "text-cnn"


def train(
    context: typer.Context,
    kind: Annotated[
        str | None,
        typer.Argument(
            metavar="FILE|KIND",
            show_default=False,
            help=(
                "Your own Python file, which defines model(), data() and loss(model, batch); or "
                f"a built-in model: {', '.join(training_kinds())}. Optional if --config sets it."
            ),
        ),
    ] = None,
    arguments: Arguments = None,
    *,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            help=(
                "TOML file that sets any of these options by name. The command line takes "
                "precedence."
            ),
        ),
    ] = None,
    epochs: Annotated[int | None, typer.Option(help="Passes over the data.")] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            help=(
                "End after this many optimizer steps, instead of --epochs. With --local-steps, "
                "the steps of all nodes together, rounded up to whole rounds."
            ),
        ),
    ] = None,
    batch: Annotated[
        int | None, typer.Option(help="Global batch size: samples per round, across all nodes.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(help="Seed for the initial parameters and the sample order.")
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            show_default=False,
            help=(
                "Directory of the data set; for text-cnn, also a file of labeled texts. It is "
                "sent to members that lack it. Default: the built-in data."
            ),
        ),
    ] = None,
    fastest: Fastest = False,
    reduction: Annotated[
        Reduction | None,
        typer.Option(
            show_default=False,
            help=(
                "Number format of the gradient all-reduce. exact: bit-identical results on any "
                "number of nodes, even after failures. int8: quantization to a quarter of the "
                "bytes, for slow links. Default: float32."
            ),
        ),
    ] = None,
    local_steps: Annotated[
        str | None,
        typer.Option(
            metavar="N|auto",
            show_default=False,
            help=(
                "Local SGD, for slow links: each node takes N optimizer steps per round, and "
                "--batch is per node and step. auto: the fastest number. See also --fastest."
            ),
        ),
    ] = None,
    plan: Annotated[
        PlanStyle | None,
        typer.Option(
            show_default=False,
            help=(
                "Communication plans that the all-reduce may use. Default: auto, the plan that is "
                "predicted to be fastest."
            ),
        ),
    ] = None,
    stealing: Annotated[
        bool | None,
        typer.Option(
            "--stealing/--no-stealing",
            show_default=False,
            help=(
                "Work stealing: fast nodes take over a straggler's samples within a round. Rounds "
                "without a straggler take longer. Default: off; on with local steps."
            ),
        ),
    ] = None,
    together: Annotated[
        bool | None,
        typer.Option(
            "--together/--no-together",
            show_default=False,
            help=(
                "Always train data-parallel on all machines, even if single-node mode or putting "
                "members on standby would be faster. Default: off."
            ),
        ),
    ] = None,
    max_share: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            help=(
                "Largest fraction of each batch that one node computes, if enough nodes take "
                "part: 0.5 is half. Default: no limit."
            ),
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
            help=(
                "Samples per forward and backward pass. Default: a machine's whole share, as far "
                "as its memory allows; 16 for numpy models, exact sums, and models with batch "
                "normalization or other written buffers; the whole batch if the loss cannot be "
                "split."
            ),
        ),
    ] = None,
    precision: Annotated[
        Precision | None,
        typer.Option(
            show_default=False,
            rich_help_panel=PANEL,
            help="Floating-point precision for computing the loss. Default: float32.",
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
        typer.Option("--static", rich_help_panel=_TEXT, help="Freeze the word vectors."),
    ] = False,
    optimizer: Annotated[
        OptimizerKind | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help=(
                "The optimizer. Default: momentum; adam for text-cnn, adamw for programs and "
                "local SGD."
            ),
        ),
    ] = None,
    momentum: Annotated[
        float | None,
        typer.Option(
            rich_help_panel=_OPTIMIZER, help="For momentum and nesterov: at least 0 and below 1."
        ),
    ] = None,
    weight_decay: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="Weight decay coefficient. Default: 0.01 for adamw, else 0.",
        ),
    ] = None,
    beta1: Annotated[
        float | None,
        typer.Option(
            "--beta1",
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="For adam and adamw: decay rate of the first moment. Default: 0.9.",
        ),
    ] = None,
    beta2: Annotated[
        float | None,
        typer.Option(
            "--beta2",
            show_default=False,
            rich_help_panel=_OPTIMIZER,
            help="For adam and adamw: decay rate of the second moment. Default: 0.999.",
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
            help="Clip a round's mean gradient to this norm. Default: no clipping.",
        ),
    ] = None,
    lr: Annotated[
        float | None,
        typer.Option(
            "--lr", rich_help_panel=_LEARNING_RATE, help="Learning rate, above 0, at most 1e5."
        ),
    ] = None,
    schedule: Annotated[
        ScheduleKind | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_LEARNING_RATE,
            help="Learning rate schedule. Default: constant.",
        ),
    ] = None,
    warmup_rounds: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_LEARNING_RATE,
            help="Rounds over which the learning rate grows to its full value. Default: 0.",
        ),
    ] = None,
    step_epochs: Annotated[
        int | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_LEARNING_RATE,
            help=(
                "With --schedule step: epochs between changes of the learning rate. Default: a "
                "third of the job."
            ),
        ),
    ] = None,
    step_factor: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_LEARNING_RATE,
            help="With --schedule step: factor of each change. Default: 0.1.",
        ),
    ] = None,
    evaluate_every: Annotated[
        int | None,
        typer.Option(
            metavar="EPOCHS",
            show_default=False,
            rich_help_panel=_ACCURACY,
            help="Epochs between evaluations on the held-out samples. Default: 1.",
        ),
    ] = None,
    evaluate_rounds: Annotated[
        int | None,
        typer.Option(
            metavar="ROUNDS",
            show_default=False,
            rich_help_panel=_ACCURACY,
            help="Rounds between evaluations; overrides --evaluate-every.",
        ),
    ] = None,
    target_accuracy: Annotated[
        float | None,
        typer.Option(
            show_default=False,
            rich_help_panel=_ACCURACY,
            help=(
                "Stop as soon as an evaluation reaches this accuracy: 0.98 is 98 %. Default: never."
            ),
        ),
    ] = None,
    no_queue: NoQueue = False,
    detach: Detach = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Train a model on the cluster, and follow the job until it ends.

    If other jobs are running or queued, the job waits in the queue.

    Options that are not given default to values that suit the model. If a program defines
    optimizer(), that function replaces the optimizer and learning rate options, except --clip-norm.
    """
    options = {
        "kind": kind,
        "data": data,
        "embeddings": embeddings,
        "static": static or None,
        "epochs": epochs,
        "steps": steps,
        "batch": batch,
        "seed": seed,
        "lr": lr,
        "micro-batch": micro_batch,
        "precision": precision,
        "fastest": fastest or None,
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
    request = build_request(options, config)
    launch_lists = [cast("list[str]", request.pop(name, [])) for name in ("args", "env")]
    client = connect(context, state_dir, PREPARE_TIMEOUT_S)
    uses_embedded_digits = "data_dir" not in request and request["kind"] != TEXT_CNN
    directory = chosen_state_dir(context, state_dir)
    if str(request["kind"]).endswith(PROGRAM_SUFFIX):
        path, (words, names) = Path(str(request["kind"])), launch_lists
        program = PackedProgram.from_run(path, extra or (), words, names, directory)
        request |= upload_program(client, program)
        if note := program.shell_note(daemon_environment(directory)):
            print_stderr(f"note: {note}")
        uses_embedded_digits = False
    else:
        reject_program_options(
            str(request["kind"]), with_=extra, arguments=launch_lists[0], env=launch_lists[1]
        )
    if url := display_url(directory, is_private=sys.stderr.isatty()):
        print_stderr(f"Dashboard: {url}")
    submission = Submission(client, "train", request, may_queue=not no_queue)
    submission.run(detach=detach, as_json=as_json, embedded=uses_embedded_digits)

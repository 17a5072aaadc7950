"""The rows of the benchmark: a script, its machines and their network."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar, Final, Self

from network.cluster import node_name
from network.topology import Node, Topology, load

MODELS: Final = Path(__file__).parent.parent / "models"
DISTRIBUTED_SCRIPT: Final = "distributed_training.py"
EMULATION: Final = ("emulated_gpu.py", "emulated_copies.py", "emulated_turns.py")
GPU_VARIABLE: Final = "BENCHMARK_VISIBLE_DEVICES"
MINILM: Final = "minilm"
QUICK: Final = "quick"
REAL_LORA: Final = "real-lora"
PADDED_LORA: Final = "padded-lora"
SMOLLM2_SCRIPTS: Final = {
    REAL_LORA: "real_lora_trainer.py",
    PADDED_LORA: "padded_lora_trainer.py",
    "lightning-lora": "lightning_lora.py",
    "trl-lora": "trl_lora.py",
    "slow-load-lora": "slow_load_lora.py",
}
"""The workloads with SmolLM2. The last three have not been used to tune greedw."""

GPU_SPEEDS: Final = (1.0, 1.0, 0.5, 0.5)
FIXED_FRACTION: Final = 0.05
"""The fixed cost of a pass on every emulated GPU, as a fraction of the best one's step."""

QUICK_SLEEP_S: Final = 32 * 0.004
"""The time that the emulated GPU adds to the CPU time of a whole step of ``quick``."""

COPY_BYTES_PER_S: Final = 10e9
"""The assumed speed of a real GPU's copies to and from its host: PCIe 3.0 with 16 lanes."""

HEADLINE_STEPS: Final = 120
"""The steps for which ``real-lora`` takes about five minutes under ``python``."""

OUTAGE_S: Final = 48.0
CHECKPOINT_S: Final = 80.0
"""Both times scale those of a run of 20 minutes, with an outage of 3 and checkpoints every 5."""

PLACED: Final = "ranks-placed"
"""The contender with the placement that greedw has recommended in the cell of ``ranks``."""

REBALANCED: Final = "ddp-rebalance"
"""The contender whose ranks divide a step's texts by their lengths."""

CONTENDERS: Final = {
    "python": "`python`",
    "greedw": "`greedw run`",
    "fastest": "`greedw run --fastest`",
    "ddp": "DDP",
    "ddp-equal": "DDP with equal batches",
    REBALANCED: "DDP with `batch_rebalance`",
    "powersgd": "DDP with PowerSGD",
    "diloco": "torchft DiLoCo",
    "ranks": "`greedw run --ranks all`",
    "ranks-fastest": "`greedw run --ranks all --fastest`",
    PLACED: "`greedw run --ranks` as recommended",
}
EXACT_PEERS: Final = ("ddp", "ddp-equal", REBALANCED)
"""The peers that compute the gradients of ``python``."""

PEERS: Final = (*EXACT_PEERS, "powersgd", "diloco")
RUN_OPTIONS: Final = {
    "greedw": (),
    "fastest": ("--fastest",),
    "ranks": ("--ranks", "all"),
    "ranks-fastest": ("--ranks", "all", "--fastest"),
    PLACED: ("--ranks",),
}
"""The options of the contenders that use ``greedw run``. ``Row.run_options`` adds a placement."""


@dataclass(frozen=True, slots=True)
class Workload:
    """A training, and the real training that it stands for."""

    name: str
    title: str
    steps: int
    step_s: float
    """The time of a step on the best machine; only approximate without emulation."""

    parameters: int
    """The number of trained parameters."""

    real_step_s: float
    real_parameters: int
    checkpoints: int = 2
    """The number of evaluations, each with a checkpoint."""

    real_frozen_bytes: int = 0

    @property
    def is_scale_model(self) -> bool:
        """Whether it stands for a larger training, and needs little CPU time."""
        return self.name not in {MINILM, QUICK, *SMOLLM2_SCRIPTS}


@dataclass(frozen=True, slots=True)
class OutagePlan:
    """The second machine is killed after a step, and is started again after some seconds."""

    step: int
    seconds: float
    checkpoint_s: float
    """The interval of the checkpoints from which torchrun's script resumes."""


@dataclass(frozen=True, slots=True)
class Row:
    """A workload on a network, with the peers' settings for that network."""

    name: str
    workload: Workload
    real_mbit: int
    powersgd_rank: int = 0
    diloco_steps: int = 0
    delay_s: float = 0.0
    """The one-way delay between two pairs of machines."""

    seed: int = 1
    may_project: bool = True
    """Whether a slow peer is stopped early, which leaves its loss unknown."""

    machine_speeds: tuple[float, ...] = GPU_SPEEDS
    chosen_placement: tuple[int, ...] = ()

    contenders: ClassVar[tuple[str, ...]] = (
        "python", "greedw", "fastest", "ddp", "ddp-equal", "powersgd", "diloco",
    )  # fmt: skip
    """The columns of the row's table. The first is the baseline."""

    @property
    def title(self) -> str:
        """The row's name in tables."""
        mbit = self.real_mbit
        link = f"{mbit} Mbit/s" if mbit % 1000 else f"{mbit // 1000} Gbit/s"
        is_pair = self.workload.is_scale_model and len(self.speeds) == 2
        return f"{self.workload.title}{' on two machines' if is_pair else ''}, {link}"

    @property
    def is_emulated(self) -> bool:
        """Whether the machines are emulated GPUs. Otherwise, each is one core of the host."""
        return self.workload.name not in {MINILM, *SMOLLM2_SCRIPTS}

    @property
    def speeds(self) -> tuple[float, ...]:
        """Each machine's speed, relative to the first."""
        return self.machine_speeds

    @property
    def has_ranks(self) -> bool:
        """Whether the row compares ``greedw run --ranks`` with torchrun."""
        return "ranks" in self.contenders

    @property
    def placement(self) -> tuple[int, ...]:
        """The number of ranks on each machine."""
        return self.chosen_placement or (1,) * len(self.speeds)

    @property
    def batches_per_step(self) -> int:
        """The global batch, as a multiple of the workload's batch."""
        return 1

    @property
    def steps(self) -> int:
        """The number of steps that the script takes."""
        return self.workload.steps

    @property
    def mbit(self) -> float:
        """The bandwidth that gives the real ratio of a gradient's transfer time to a step's."""
        work = self.workload
        scale = work.parameters / work.real_parameters * work.real_step_s / work.step_s
        return round(self.real_mbit * scale, 3)

    def topology(self) -> Topology:
        """Return the network."""
        sites = ("east", "west") if self.delay_s else ("", "")
        nodes = (Node(self.mbit, self.mbit, site=sites[n % 2]) for n in range(len(self.speeds)))
        return Topology(self.name, "", tuple(nodes))

    def outage(self, contender: str) -> OutagePlan | None:
        """Return the failure during a contender's command, if any."""
        return None

    def longest_s(self, python_step_s: float) -> float:
        """Return the longest expected time of any contender's steps."""
        step_s = python_step_s * self.batches_per_step
        if not self.may_project:
            # A ring sends each float32 gradient up to twice over the slowest link.
            step_s += 2 * 32 * self.workload.parameters / (self.mbit * 1e6)
        return self.steps * step_s

    def run_options(self, contender: str) -> tuple[str, ...]:
        """Return a contender's options of ``greedw run``."""
        if contender != PLACED:
            return RUN_OPTIONS[contender]
        pairs = (f"{node_name(at)}={ranks}" for at, ranks in enumerate(self.placement) if ranks)
        return *RUN_OPTIONS[contender], ",".join(pairs)

    def script(self, contender: str) -> list[str]:
        """Return a contender's script in ``MODELS`` and its arguments."""
        work = self.workload
        options = (
            f"--steps={self.steps}",
            f"--seed={self.seed}",
            f"--checkpoints={work.checkpoints}",
        )
        if contender in PEERS or contender.startswith("ranks"):
            method = contender if contender in PEERS and contender not in EXACT_PEERS else "ddp"
            has_equal_batches = contender == "ddp-equal" or self.has_ranks
            speeds = [1.0] * sum(self.placement) if has_equal_batches else self.speeds
            return [
                DISTRIBUTED_SCRIPT, method, work.name, *options,
                f"--powersgd-rank={self.powersgd_rank}", f"--local-steps={self.diloco_steps}",
                f"--batches-per-step={self.batches_per_step}", "--speeds", *map(str, speeds),
            ]  # fmt: skip
        if work.is_scale_model:
            return ["scale_models.py", work.name, *options]
        return [f"{work.name}_trainer.py", *options]

    def files(self, contender: str) -> set[str]:
        """Return the files in ``MODELS`` that a contender needs."""
        scripts = {self.script(name)[0] for name in ("python", contender)}
        return {*scripts, *EMULATION, *(["minilm_trainer.py"] * (self.workload.name == QUICK))}

    def gpu(self, machine: int, log: Path) -> str:
        """Return a machine's setting for ``models/emulated_gpu.py``."""
        if self.workload.name == QUICK:
            return f"0,{QUICK_SLEEP_S},{log}"
        fixed_s = FIXED_FRACTION * self.workload.step_s
        return f"{fixed_s},{(self.workload.step_s - fixed_s) / self.speeds[machine]},{log}"

    def copies(self) -> tuple[float, float]:
        """Return the seconds to copy a byte, and the weights with AdamW's moments, from a GPU.

        Like the links, the copies take the same fraction of a step as in the real training.
        """
        work = self.workload
        if not work.is_scale_model:
            return 0.0, 0.0
        real_byte_s = work.step_s / work.real_step_s / COPY_BYTES_PER_S
        state_bytes = work.real_frozen_bytes + 3 * 4 * work.real_parameters
        return real_byte_s * work.real_parameters / work.parameters, real_byte_s * state_bytes

    def varied(self, length: float, seed: int) -> Self:
        """Return the row with a multiple of its steps, and another seed."""
        # The number of checkpoints must divide the steps.
        unit = self.workload.checkpoints
        steps = max(round(self.workload.steps * length / unit), 1) * unit
        return replace(self, workload=replace(self.workload, steps=steps), seed=seed)


@dataclass(frozen=True, slots=True)
class RanksRow(Row):
    """A DDP script under torchrun and ``greedw run --ranks``, on equal GPUs and unscaled links."""

    network: str = ""
    """The name of a topology. The default is four nodes at ``real_mbit``."""

    may_project: bool = False
    contenders = ("ddp", "ranks", "ranks-fastest")

    @property
    def title(self) -> str:
        """The row's name in tables."""
        return f"{self.workload.title}, {self.network or f'4 at {self.real_mbit:,} Mbit/s'}"

    @property
    def speeds(self) -> tuple[float, ...]:
        """Each machine's speed, relative to the first."""
        return (1.0,) * (len(load(self.network).nodes) if self.network else 4)

    @property
    def mbit(self) -> float:
        """The bandwidth of the slowest node."""
        return self.real_mbit

    def topology(self) -> Topology:
        """Return the network."""
        return load(self.network) if self.network else Row.topology(self)

    def copies(self) -> tuple[float, float]:
        """Return no time, because the unscaled gradient's copy would take under a millisecond."""
        return 0.0, 0.0


@dataclass(frozen=True, slots=True)
class PlacedRow(Row):
    """A DDP script on unequal GPUs, in which each rank computes a whole batch of the workload."""

    may_project: bool = False
    contenders = ("ddp-equal", "ranks", PLACED)

    @property
    def title(self) -> str:
        """The row's name in tables."""
        speeds = ":".join(f"{speed / min(self.speeds):g}" for speed in self.speeds)
        return f"{self.workload.title}, speeds {speeds}"

    @property
    def batches_per_step(self) -> int:
        """The global batch, as a multiple of the workload's batch."""
        return sum(self.placement)

    @property
    def steps(self) -> int:
        """The number of steps for the samples of one rank per device.

        With equal steps instead, more ranks would spread their start-up over more samples.
        """
        return max(round(self.workload.steps * len(self.speeds) / self.batches_per_step), 1)

    def copies(self) -> tuple[float, float]:
        """Return no time, because a copy of LoRA's gradient takes about 0.1 % of a pass.

        Its emulation needs a communication hook, with which greedw sends one bucket at a time.
        """
        return 0.0, 0.0


@dataclass(frozen=True, slots=True)
class RealLoraRow(Row):
    """One script for all contenders, on two machines with a core each."""

    may_project: bool = False
    machine_speeds: tuple[float, ...] = (1.0, 1.0)
    situation: str = ""
    """The words that distinguish the row from others with its workload."""

    has_failure: bool = False
    contenders: ClassVar[tuple[str, ...]] = ("python", "greedw", "ddp")

    @property
    def title(self) -> str:
        """The row's name in tables."""
        link = f"{self.real_mbit / 1000:g} Gbit/s"
        return f"{self.workload.title}, {self.situation or link}"

    @property
    def samples(self) -> int:
        """The samples of the whole training. A step has two batches of four."""
        return 2 * 4 * self.steps

    def topology(self) -> Topology:
        """Return the network. A slower machine has a CPU quota for all its processes."""
        quotas = (speed if speed < 1 else 0.0 for speed in self.speeds)
        nodes = (Node(self.mbit, self.mbit, cores=quota) for quota in quotas)
        return Topology(self.name, "", tuple(nodes))

    def outage(self, contender: str) -> OutagePlan | None:
        """Return the failure, whose times follow the row's length. ``python`` has one machine."""
        if not self.has_failure or contender == "python":
            return None
        length = self.steps / HEADLINE_STEPS
        return OutagePlan(self.steps // 3, OUTAGE_S * length, CHECKPOINT_S * length)

    def longest_s(self, python_step_s: float) -> float:
        """Return a limit that allows for a slower machine, an outage and repeated steps."""
        return 2 * Row.longest_s(self, python_step_s)

    def script(self, contender: str) -> list[str]:
        """Return the script and its arguments. Under torchrun, each rank takes one batch."""
        name = SMOLLM2_SCRIPTS[self.workload.name]
        script = [name, f"--steps={self.steps}", f"--seed={self.seed}"]
        if contender in PEERS:
            script.append("--accumulation=1")
            if (outage := self.outage(contender)) is not None:
                script.append(f"--save-seconds={outage.checkpoint_s:g}")
        return script

    def files(self, contender: str) -> set[str]:
        """Return the script, and the one that has the shared functions."""
        return {self.script(contender)[0], SMOLLM2_SCRIPTS[REAL_LORA]}


@dataclass(frozen=True, slots=True)
class PaddedLoraRow(RealLoraRow):
    """The same with padded texts of unequal lengths."""

    contenders = ("python", "greedw", "ddp", REBALANCED)

    @property
    def samples(self) -> int:
        """The samples of the whole training. A step has four batches of four."""
        return 4 * 4 * self.steps

    def script(self, contender: str) -> list[str]:
        """Return the script and its arguments. Under torchrun, each rank takes two batches."""
        script = [SMOLLM2_SCRIPTS[PADDED_LORA], f"--steps={self.steps}", f"--seed={self.seed}"]
        if contender in PEERS:
            script.append("--accumulation=2")
        if contender == REBALANCED:
            script.append("--rebalance")
        return script


_REAL_LORA: Final = Workload(
    REAL_LORA, "LoRA on SmolLM2-135M on two CPUs", 70, 4.2, 2_442_240, 4.2, 2_442_240, checkpoints=1
)
_LONG_LORA: Final = replace(_REAL_LORA, steps=HEADLINE_STEPS)
_PADDED_LORA: Final = replace(
    _REAL_LORA,
    name=PADDED_LORA,
    title="LoRA on SmolLM2-135M with padded texts",
    steps=56,
    step_s=5.2,
    real_step_s=5.2,
)
_UNTUNED_LORA: Final = (
    replace(_REAL_LORA, name="lightning-lora", title="LoRA with Lightning", steps=60),
    replace(_REAL_LORA, name="trl-lora", title="LoRA with TRL", steps=60),
    replace(_LONG_LORA, name="slow-load-lora", title="LoRA after a load of 60 s"),
)
_MINILM: Final = Workload(
    MINILM, "MiniLM on two CPUs", 150, 1.8, 22_717_066, 1.8, 22_717_066, checkpoints=3
)
_FINETUNE: Final = Workload("finetune", "full fine-tune", 400, 1.05, 2_705_290, 0.16, 67_000_000)
_LORA: Final = Workload(
    "lora", "LoRA", 100, 3.0, 667_402, 3.0, 10_000_000, real_frozen_bytes=4 * 10**9
)
_LM: Final = Workload("lm", "language model", 300, 1.5, 944_000, 4.0, 124_000_000, checkpoints=10)
_CNN: Final = Workload("cnn", "CNN", 400, 1.05, 688_874, 0.2, 25_600_000)
_QUICK: Final = Workload(QUICK, "short steps on two machines", 300, 0.185, 44_218, 0.185, 44_218)
_RANKS_LM: Final = replace(_LM, step_s=1.0)
"""The links of a ``RanksRow`` are not scaled, so a longer step would change their ratio."""

_PLACED_LORA: Final = replace(_LORA, steps=18, checkpoints=1)
"""A single checkpoint divides the steps of every placement."""

ROWS: Final = {
    row.name: row
    for row in (
        RealLoraRow(REAL_LORA, _REAL_LORA, 1000),
        RealLoraRow("real-lora-equal", _LONG_LORA, 1000, situation="equal machines"),
        RealLoraRow(
            "real-lora-unequal", _LONG_LORA, 1000, situation="speeds 2:1", machine_speeds=(1.0, 0.5)
        ),
        RealLoraRow(
            "real-lora-failure", _LONG_LORA, 1000, situation="with a failure", has_failure=True
        ),
        PaddedLoraRow("padded-lora-equal", _PADDED_LORA, 1000, situation="equal machines"),
        PaddedLoraRow(
            "padded-lora-unequal",
            _PADDED_LORA,
            1000,
            situation="speeds 2:1",
            machine_speeds=(1.0, 0.5),
        ),
        *(RealLoraRow(workload.name, workload, 1000) for workload in _UNTUNED_LORA),
        # A projection omits the evaluations, which are a fifth of this row's time.
        Row(
            "minilm",
            _MINILM,
            1000,
            powersgd_rank=16,
            diloco_steps=20,
            may_project=False,
            machine_speeds=(1.0, 1.0),
        ),
        Row(
            "quick",
            _QUICK,
            1000,
            powersgd_rank=4,
            diloco_steps=10,
            may_project=False,
            machine_speeds=(1.0, 1.0),
        ),
        Row("finetune", _FINETUNE, 1000, powersgd_rank=4, diloco_steps=100),
        Row("lora", _LORA, 1000, powersgd_rank=8, diloco_steps=10),
        Row("lora-two", _LORA, 1000, powersgd_rank=8, diloco_steps=10, machine_speeds=(1.0, 0.5)),
        Row("lora-slow", _LORA, 20, powersgd_rank=1, diloco_steps=50, delay_s=0.02),
        Row("lm", _LM, 1000, powersgd_rank=16, diloco_steps=30, may_project=False),
        Row("cnn", _CNN, 1000, powersgd_rank=4, diloco_steps=50),
        RanksRow("fast4", _RANKS_LM, 1000),
        RanksRow("one_slow8", _RANKS_LM, 50, network="one_slow8"),
        RanksRow("slow4", _RANKS_LM, 30),
        PlacedRow("placed2", _PLACED_LORA, 1000, machine_speeds=(1.0, 0.5)),
        PlacedRow("placed4", _PLACED_LORA, 1000),
    )
}

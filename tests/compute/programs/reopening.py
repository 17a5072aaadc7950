"""The modes in which a worker may open one job, and what each of them trains."""

from greedw_p2p.description.mode import LocalSgd, OpenChoice, Reduction
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.program_loader import ProgramLoader

from .rounds import Rounds


def modes_of(spec: JobSpec) -> list[JobSpec]:
    """Return a job with local SGD, as it is, with int8, with whole batches and with local SGD."""
    fastest = spec.with_mode(choice=OpenChoice(), is_fastest=True)
    local = with_chosen_mode(fastest, Reduction.FLOAT32, LocalSgd(2, 2), is_local=True)
    whole = spec.with_mode(micro_batch_size=spec.batch)
    return [local, spec, spec.with_mode(reduction=Reduction.INT8), whole, local]


def result_of(spec: JobSpec, programs: ProgramLoader | None) -> tuple[object, ...]:
    """Open a job, train a few rounds, and return their losses and the digests around them."""
    rounds = Rounds(spec, programs=programs)
    initial = rounds.replica.digest()
    for _ in range(5):
        rounds.step()
    return initial, rounds.replica.rounding_signature, rounds.losses, rounds.replica.digest()

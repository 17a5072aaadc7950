"""Creation of the replica for a PyTorch program's job."""

from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.programs.model_backend import ModelBackend
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.pytorch.torch_backend import TorchBackend
from greedw_p2p.compute.pytorch.training.bfloat16 import Bfloat16TorchReplica
from greedw_p2p.compute.pytorch.training.local_sgd import LocalSgdTorchReplica
from greedw_p2p.compute.pytorch.training.low_rank import LowRankTorchReplica
from greedw_p2p.compute.pytorch.training.replica import ExactTorchReplica, TorchReplica
from greedw_p2p.compute.pytorch.training.trainer import Trainer
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec


def torch_replica(
    spec: JobSpec, inner: JobSpec, program: Program, backend: ModelBackend
) -> Replica:
    """Return a job's replica. In the spec ``inner``, each round is one optimizer step."""
    assert isinstance(backend, TorchBackend), "the model is not a dict of numpy arrays"
    trainer = Trainer(inner, program, backend, spec.optimizer_steps)
    if spec.mode.local is not None:
        return LocalSgdTorchReplica(spec, trainer)
    if spec.mode.rank:
        return LowRankTorchReplica(spec, trainer)
    if spec.bfloat16_gradients is not None:
        return Bfloat16TorchReplica(spec, trainer)
    return (ExactTorchReplica if spec.mode.reduction is Reduction.EXACT else TorchReplica)(
        spec, trainer
    )

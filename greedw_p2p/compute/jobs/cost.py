"""The measured compute cost of a job on one host."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class JobCost:
    """Durations in nanoseconds. All are 0 if nothing was measured."""

    sample_ns: float = 0.0

    fixed_ns: float = 0.0
    """Fixed overhead of a computation, independent of its sample count."""

    apply_ns: float = 0.0
    """Time to apply a result and compute the digest of the new state."""

    def duration_ns(self, samples: int) -> float:
        """Return the duration of a computation over ``samples`` samples, in nanoseconds."""
        return self.fixed_ns + samples * self.sample_ns

    @property
    def fixed_units(self) -> float:
        """The fixed overhead of a computation, expressed in samples."""
        return self.fixed_ns / self.sample_ns if self.sample_ns else 0.0

    @property
    def apply_units(self) -> float:
        """The cost of applying a result, expressed in samples."""
        return self.apply_ns / self.sample_ns if self.sample_ns else 0.0

"""The noise fraction below which a job with a chosen mode falls back to its fastest member."""

from greedw_daemon.jobs.mode_choice import ModeName
from greedw_p2p.reduction.parts import NoiseSums

from .test_mode_choice import HOME, choice_of, request_of, spec_of


def test_break_even_noise_is_that_at_which_the_modes_take_equally_long() -> None:
    request = request_of(batch=32, steps=120)  # the length limits the local steps
    chosen = choice_of(1_000, spec=spec_of(request), noise=10)
    assert chosen.best is ModeName.LOCAL_SGD
    even = choice_of(
        1_000, spec=spec_of(request), noise=NoiseSums(4, 4 * chosen.fallback_noise).batches
    )
    fallback_ms = HOME["desk"] + even.sending_ms / (len(HOME) * even.steps)
    assert even.steps == chosen.steps
    assert abs(even.takes_ms[ModeName.LOCAL_SGD] - fallback_ms) < 1
    local = spec_of(request.with_mode(chosen, 32)).local
    assert local.fallback_noise == chosen.fallback_noise > 0
    assert choice_of(1_000, spec=spec_of(request_of(batch=32, together=True))).fallback_noise == 0

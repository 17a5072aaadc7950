"""The description of a script's job."""

import msgspec

from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings
from greedw_p2p.ids import NO_CONTENT, JobId
from tests.support.specs import make_spec

BATCH = 4


def spec_of(script, round_steps, missing_samples=0):
    step = BATCH * script.accumulate
    spec = make_spec(
        id=JobId("script-1"),
        kind=PROGRAM,
        data_dir="",
        data_digest=NO_CONTENT,
        samples=script.batches_read * BATCH - missing_samples,
        held_out=0,
        epochs=1,
        batch=step,
        learning_rate=1.0,
        momentum=0.0,
        seed=0,
        micro_batch_size=step,
        program=ProgramSettings(findings=ProgramFindings(script=script)),
        local=LocalSgd(round_steps),
    ).with_steps(script.steps)
    return msgspec.structs.replace(spec, first_round=spec.rounds_for(script.first_step))

"""Mutants of the rules that decide which run has a device."""

from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.scheduling import device_release
from greedw_p2p.cluster.node.scheduling.device_release import DeviceRelease
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.cluster.whole_runs import host
from greedw_p2p.ids import JobId
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute

# pyright: reportPrivateUsage=false

_original_follow: Final = PendingWorker.follow_device
_original_claim: Final = DeviceOwner.claim
_original_tick: Final = DeviceRelease.tick


def _stays_refused(worker: PendingWorker, whole_run: JobId | None) -> list[fx.Effect]:
    return [] if whole_run is None else _original_follow(worker, whole_run)


def _exempts_own_id(owner: DeviceOwner, user: JobId) -> JobId | None:
    run = _original_claim(owner, user)
    return None if run == user else run


def _running_run(queue: host.HostQueue) -> JobId | None:
    return None if queue.running is None else queue.running.id.run


def _returning(value: object) -> Callable[..., object]:
    return lambda *_: value


def _never_returns(release: DeviceRelease, run: JobId | None, entry: OpenEntry | None) -> None:
    context = release._context  # noqa: SLF001
    job = None if context.ledger is None else context.ledger.running_job
    if job is None or job.spec.id != context.released_job:
        _original_tick(release, run, entry)


DEVICES: Final = tuple(
    Mutant(name, description, patch, ("devices",))
    for name, description, patch in (
        (
            "busy-member-never-asked",
            "a member that was busy does not load a pending job when its device is free",
            patch_attribute(PendingWorker, "follow_device", _stays_refused),
        ),
        (
            "spare-member-keeps-device",
            "a member without a share keeps its device from a whole run",
            patch_attribute(device_release, "is_spare", _returning(value=False)),
        ),
        (
            "spare-member-never-returns",
            "a member does not load the running job again after a whole run",
            patch_attribute(DeviceRelease, "tick", _never_returns),
        ),
        (
            "hosted-training-keeps-device",
            "a hosted training keeps its host's device, and exempts only its own script and job",
            combine_patches(
                patch_attribute(host.HostQueue, "device_holder", property(_running_run)),
                patch_attribute(DeviceOwner, "claim", _exempts_own_id),
            ),
        ),
        (
            "resumed-attempt-awaits-own-job",
            "a resumed hosted training waits for the device that its own job has",
            patch_attribute(host, "attempt_with_job", _returning(None)),
        ),
        (
            "queued-script-takes-gpu",
            "a script runs its set-up on a GPU on which another run computes",
            patch_attribute(DeviceOwner, "claim_gpu", _returning("")),
        ),
        (
            "waiting-script-has-no-place",
            "later jobs pass a script that waits for its GPU",
            patch_attribute(DeviceOwner, "_follows_place", _returning(value=False)),
        ),
    )
)

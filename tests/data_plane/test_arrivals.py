"""Each bucket of a result is reported as soon as its bytes are final."""

from collections.abc import Callable
from functools import partial

import pytest

from .conftest import LAYOUT, Cluster, Host, Trees, run
from .plans import PLANS


@pytest.mark.parametrize("count", [1, 2, 5])
@pytest.mark.parametrize("plan", PLANS)
def test_each_bucket_is_reported_once_on_every_node_with_its_final_bytes(
    plan: Callable[[int], list[Trees]], count: int
) -> None:
    async def scenario() -> None:
        async with Cluster(count) as cluster:
            reported: list[list[tuple[int, bytes]]] = [[] for _ in cluster.hosts]

            def record(host: Host, bucket: int) -> None:
                where = LAYOUT.slice_of(bucket)
                reported[host.number].append((bucket, host.result[where].tobytes()))

            for host in cluster.hosts:
                host.on_bucket = partial(record, host)
            specs = cluster.striped(plan(count))
            cluster.begin(specs)
            cluster.compute(specs)
            await cluster.check_result(specs)
            for host in cluster.hosts:
                final = [
                    (bucket, host.result[LAYOUT.slice_of(bucket)].tobytes())
                    for bucket in range(len(LAYOUT.buckets))
                ]
                assert sorted(reported[host.number]) == final
                if len(plan(count)) == 1:
                    assert [bucket for bucket, _ in reported[host.number]] == list(
                        LAYOUT.send_order
                    )

    run(scenario())

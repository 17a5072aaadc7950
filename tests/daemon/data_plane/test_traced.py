"""Tracing does not change an attempt's result, and records every chunk at both ends."""

from greedw_daemon.events.spans import Span, SpanKind, unpack

from .conftest import Cluster, chain, node_id, run


def test_every_received_chunk_has_a_matching_send_span() -> None:
    found: list[tuple[Span, ...]] = []

    async def scenario() -> None:
        async with Cluster(3) as cluster:
            for index in (1, 2, 3):
                if index == 2:  # the connections exist by now
                    for host in cluster.hosts:
                        host.plane.recorder.start(1)
                for host in cluster.hosts:
                    host.plane.recorder.on_round_start()
                specs = cluster.specs(chain(3), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            found.extend(unpack(host.plane.recorder.take()).spans for host in cluster.hosts)

    run(scenario())
    assert {span.entry for spans in found for span in spans} == {2}
    sent, received = set[tuple[object, ...]](), set[tuple[object, ...]]()
    pairs = {SpanKind.SEND_SUM: SpanKind.RECEIVE_SUM, SpanKind.SEND_RESULT: SpanKind.RECEIVE_RESULT}
    for number, spans in enumerate(found):
        for span in spans:
            if span.kind in pairs:
                sent.add((pairs[span.kind], node_id(number), span.peer, span.part, span.nbytes))
            elif span.peer:
                received.add((span.kind, span.peer, node_id(number), span.part, span.nbytes))
    assert sent == received
    chunks = {part for *_, part, _ in received}
    assert len(received) == 4 * len(chunks) > 4


def test_untraced_attempt_records_no_spans() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            specs = cluster.specs(chain(2))
            cluster.begin(specs)
            cluster.compute(specs)
            await cluster.check_result(specs)
            for host in cluster.hosts:
                assert unpack(host.plane.recorder.take()).spans == ()

    run(scenario())

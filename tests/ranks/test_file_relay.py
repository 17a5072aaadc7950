"""File requests over a network that loses, repeats and delays messages."""

import asyncio
import random

from msgspec.structs import replace

from greedw_daemon.ranks.hosting import file_relay


def test_each_request_is_served_once_and_gets_its_own_reply(monkeypatch):
    monkeypatch.setattr(file_relay, "_RESEND_S", 0.001)
    monkeypatch.setattr(file_relay, "_RESEND_S_MAX", 0.004)
    rng, served = random.Random(0), []  # noqa: S311
    payloads = [b"%d" % number for number in range(100)]

    def transmit(receive, *message):
        for _ in range(rng.randrange(3)):
            asyncio.get_running_loop().call_later(rng.random() / 50, receive, *message)

    def serve(call):
        served.append(call.payload)
        replies.on_served(replace(call, payload=b"re " + call.payload))

    requests = file_relay.FileRequests(lambda one: transmit(replies.on_request, "b", one))
    replies = file_relay.FileReplies(serve, lambda _, one: transmit(requests.on_reply, one))

    assert asyncio.run(requests.ask(1, payloads)) == tuple(b"re " + one for one in payloads)
    assert sorted(served) == sorted(payloads)

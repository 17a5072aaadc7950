"""An unauthenticated client that starts TLS handshakes at a fixed rate, for strangers.py.

    python benchmarks/peers/stranger.py HOST PORT PER_SECOND SECONDS

One ClientHello is built and reused, so only the daemon does cryptographic work. Nothing else is
sent. Each connection stays open until the daemon closes it, at most for HELD_S. Prints the counts
of the outcomes as one line of JSON.
"""

import asyncio
import json
import ssl
import sys
from collections import Counter
from typing import Final

HELD_S: Final = 10.0


def client_hello() -> bytes:
    """Return a valid ClientHello."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        context.wrap_bio(incoming, outgoing).do_handshake()
    except ssl.SSLWantReadError:
        return outgoing.read()
    raise AssertionError("a handshake cannot complete without a response")


async def connect(host: str, port: int, hello: bytes) -> str:
    """Open one connection and hold it; return the outcome."""
    try:
        async with asyncio.timeout(HELD_S):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(hello)
                answered = await reader.read(1)
                await reader.read()
            finally:
                writer.close()
    except TimeoutError:
        return "held"
    except OSError:
        return "refused"
    return "answered" if answered else "closed"


async def main(host: str, port: int, per_second: float, seconds: float) -> None:
    """Open connections at the given rate, regardless of their outcomes."""
    loop, hello = asyncio.get_running_loop(), client_hello()
    begin_s = loop.time()
    connections: list[asyncio.Task[str]] = []
    while (passed_s := loop.time() - begin_s) < seconds:
        while len(connections) < per_second * passed_s:
            connections.append(asyncio.create_task(connect(host, port, hello)))
        await asyncio.sleep(0.005)
    ends = Counter(await asyncio.gather(*connections))
    sys.stdout.write(json.dumps({"connections": len(connections), **ends}) + "\n")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])))

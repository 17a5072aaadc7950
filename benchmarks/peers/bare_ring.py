"""Time only the sums and copies of an all-reduce, to estimate greedw's remaining overhead.

This is a ring on blocking sockets, without framing, event loop, worker or consensus. As in greedw,
the local gradient is preserved (an attempt may be retried) and the result is hashed. One chunk at a
time travels the whole ring, which suits CPU caches but not slow links. Start it like gloo.py, whose
process group provides the addresses and the synchronized start.
"""

import os
import socket
from collections.abc import Callable
from typing import Any, Final

import numpy as np
import torch.distributed as dist
import xxhash
from gloo import Gloo
from timing import Buffer, serve

CHUNK_BYTES: Final = 512 << 10
SEND_BUFFER_BYTES: Final = 2 << 20


class BareRing(Gloo):
    """A ring in which each rank sends to the next."""

    def __init__(self) -> None:
        """Connect the ring."""
        super().__init__()
        addresses: list[Any] = [None] * self.size
        with socket.create_server((_own_host(), 0)) as listener:
            dist.all_gather_object(addresses, listener.getsockname())
            self._out = socket.create_connection(addresses[(self.rank + 1) % self.size])
            self._in, _ = listener.accept()
        self._out.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._out.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        # All ranks send before any receives, so a chunk must fit the buffer that the kernel
        # granted.
        given = self._out.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
        self._slot = np.zeros(min(CHUNK_BYTES, given // 2) // 4, np.float32)

    def reducer(self, buffer: Buffer) -> Callable[[], object]:
        """Return the all-reduce function. Its first (warm-up) call copies the buffer as input."""
        own: list[Buffer] = []

        def reduce() -> None:
            if not own:
                own.append(buffer.copy())
            stripes = np.array_split(own[0], self.size), np.array_split(buffer, self.size)
            for start in range(0, len(stripes[0][0]), len(self._slot)):
                chunk = slice(start, start + len(self._slot))
                self._reduce_chunk(*([stripe[chunk] for stripe in some] for some in stripes))

        return reduce

    def _reduce_chunk(self, own: list[Buffer], result: list[Buffer]) -> None:
        """Reduce and broadcast one chunk of each stripe."""
        sent = own[self.rank]
        for step in range(1, 2 * self.size - 1):
            self._out.sendall(sent.data)
            stripe = (self.rank - step) % self.size
            sent = result[stripe]
            place = self._slot[: len(sent)] if step < self.size else sent
            self._in.recv_into(place.data, 0, socket.MSG_WAITALL)
            if step < self.size:
                np.add(own[stripe], place, out=sent)
            if step >= self.size - 1:
                xxhash.xxh3_128_digest(sent.data)


def _own_host() -> str:
    """Return the local address that routes to rank 0, without sending a packet."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        asked.connect((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
        return str(asked.getsockname()[0])


if __name__ == "__main__":
    serve(BareRing())
    dist.barrier()
    dist.destroy_process_group()

"""Transfers in pieces, so that they share a connection, show progress and can be canceled."""

from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.node import effects
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.steady.host import SteadyHost
from greedw_p2p.testing.transfers import CHANNEL, TransferRequest, Transfers

PIECE_BYTES: Final = 64 * 1024


class PiecewiseTransfers(Transfers):
    """Sends the next piece of a response when the previous one has arrived."""

    def _send(
        self,
        host: SimHost,
        holder: SimHost,
        request: TransferRequest,
        nbytes: int,
        finish: Callable[[], None],
    ) -> None:
        if isinstance(request, effects.FetchResult) and holder.serve(request.digest) == ():
            nbytes = self._state_bytes  # a solo segment's result is a snapshot
        bytes_left = nbytes

        def send_piece() -> None:
            nonlocal bytes_left
            transfer = self._active.get((host.node_id, type(request)))
            if transfer is None or transfer.request is not request:
                return
            size = min(bytes_left, PIECE_BYTES)
            bytes_left -= size
            self._network.send(
                holder.node_id, host.node_id, CHANNEL, lambda: host.call_later(0, receive), size
            )

        def receive() -> None:
            assert isinstance(host, SteadyHost), "a steady cluster has only steady hosts"
            if nbytes:
                host.record_content()
            if bytes_left:
                holder.call_later(0, send_piece)
            else:
                finish()

        send_piece()

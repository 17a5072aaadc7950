"""Random requests for the tie-breaking vote, and the invariants of the choice."""

from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.oracle import ViolationError

INTERVAL_US_MAX: Final = 4_000_000


class TieBreakerRequests:
    """Asks random hosts to move the vote, and checks that only such requests change the choice."""

    def __init__(self, cluster: SimCluster, replay: str) -> None:
        self._cluster = cluster
        self._replay = replay
        self._next_us = 0
        self._chosen: NodeId | None = None
        self._unconfirmed: dict[int, NodeId] = {}
        """The requests without a successful reply, which may still take effect."""

    def make_request(self) -> None:
        """Ask a host to choose a host, at random intervals. Either may be down or no member."""
        cluster, rng = self._cluster, self._cluster.rng
        if cluster.agenda.now_us >= self._next_us:
            self._next_us = cluster.agenda.now_us + rng.randrange(INTERVAL_US_MAX)
            asked, chosen = rng.randrange(len(cluster.hosts)), rng.choice(cluster.hosts)
            self._unconfirmed[cluster.choose_tie_breaker(asked, chosen.name)] = chosen.node_id

    def check(self) -> None:
        """Check the newest config's choice.

        Raises:
            ViolationError: the choice was lost or undone.
        """
        chosen = self._cluster.oracle.liveness.newest_config().chosen_tie_breaker
        if chosen != self._chosen and chosen not in self._unconfirmed.values():
            raise ViolationError(
                f"the chosen tie-breaker changed without a request\nreplay: {self._replay}"
            )
        self._chosen = chosen
        for host in self._cluster.hosts:
            for reply in host.replies:
                if not reply.error:
                    self._unconfirmed.pop(reply.request, None)

    def is_settled(self) -> bool:
        """Return whether the chosen node has the vote, or cannot have it."""
        liveness = self._cluster.oracle.liveness
        config = liveness.newest_config()
        return config.is_tie_breaker_chosen or all(
            member.node != config.chosen_tie_breaker for member in liveness.capable_quorum()
        )

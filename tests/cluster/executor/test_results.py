"""The result ring: lookup of results by digest, and protection from overwriting."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from greedw_p2p.cluster.executor.results import ResultRing
from greedw_p2p.ids import ContentDigest


def digest(number: int) -> ContentDigest:
    return ContentDigest(number.to_bytes(16, "big"))


def written(ring: ResultRing, number: int) -> int:
    region = ring.reserve()
    ring.publish(region, digest(number))
    return region


def test_region_being_written_has_no_digest_until_it_is_published() -> None:
    ring = ResultRing(3)
    first = written(ring, 1)
    for number in (2, 3):
        written(ring, number)
    region = ring.reserve()
    assert region == first
    assert ring.find(digest(1)) is None
    ring.release(region)
    assert ring.find(digest(1)) is None
    assert ring.reserve() == region


def test_accepted_result_survives_any_number_of_other_attempts() -> None:
    ring = ResultRing(3)
    accepted = written(ring, 0)
    ring.accept(digest(0))
    for number in range(1, 20):
        assert written(ring, number) != accepted
    assert ring.find(digest(0)) == accepted
    ring.accept(digest(19))
    numbers = {written(ring, number) for number in range(20, 25)}
    assert accepted in numbers
    assert ring.find(digest(19)) is not None


def test_newest_committed_results_are_kept_and_the_oldest_is_evicted_first() -> None:
    ring = ResultRing(8)
    for number in range(20):
        written(ring, number)
        ring.accept(digest(number))
        ring.commit()
    ring.reserve()
    kept = [number for number in range(20) if ring.find(digest(number)) is not None]
    assert kept == list(range(13, 20))


def test_unaccepted_results_except_the_newest_are_evicted_before_committed_ones() -> None:
    ring = ResultRing(4)
    for number in (1, 2):
        written(ring, number)
        ring.accept(digest(number))
        ring.commit()
    rejected, newest = written(ring, 3), written(ring, 4)
    assert ring.reserve() == rejected
    assert ring.reserve() not in (rejected, newest)
    assert ring.find(digest(2)) is not None
    assert ring.find(digest(4)) == newest


def test_result_being_applied_is_kept_even_if_all_other_regions_are_reserved() -> None:
    ring = ResultRing(3)
    applied = written(ring, 1)
    ring.accept(digest(1))
    ring.commit()
    for number in range(2, 10):
        region, other = ring.reserve(applied), ring.reserve(applied)
        assert applied not in (region, other)
        ring.publish(region, digest(number))
        ring.release(other)


def test_the_same_result_twice_is_kept_once() -> None:
    ring = ResultRing(3)
    region = written(ring, 1)
    ring.accept(digest(1))
    written(ring, 1)
    assert ring.find(digest(1)) == region
    ring.commit()
    assert [written(ring, 2), written(ring, 3)] != [region, region]
    assert ring.find(digest(1)) == region


class RingRules(RuleBasedStateMachine):
    """At most two reserved regions, as on a node: one for an attempt and one for a fetch."""

    @initialize(count=st.integers(3, 8))
    def begin(self, count: int) -> None:
        self.ring, self.count = ResultRing(count), count
        self.taken: list[int] = []
        self.published: dict[int, int] = {}
        self.accepted: int | None = None
        self.committed: int | None = None
        self.fresh: int | None = None
        self.next = 0

    @precondition(lambda self: len(self.taken) < 2)
    @rule(is_applying=st.booleans())
    def take(self, is_applying: bool) -> None:
        # A result is accepted only after its base state has been computed.
        applied = self.committed if is_applying and self.accepted is None else None
        kept = {*self.taken, self.accepted, applied}
        region = self.ring.reserve(applied)
        assert region not in kept
        others = set(range(self.count)) - kept - {region}
        assert region != self.fresh or not others
        self.taken.append(region)
        self.published.pop(region, None)
        self.fresh = None if region == self.fresh else self.fresh
        self.committed = None if region == self.committed else self.committed

    @precondition(lambda self: self.taken)
    @rule(is_whole=st.booleans())
    def end(self, is_whole: bool) -> None:
        region = self.taken.pop(0)
        if is_whole:
            self.ring.publish(region, digest(self.next))
            self.published[region] = self.next
            self.fresh = region
            self.next += 1
        else:
            self.ring.release(region)

    @precondition(lambda self: self.published)
    @rule(data=st.data())
    def accept(self, data: st.DataObject) -> None:
        region = data.draw(st.sampled_from(sorted(self.published)))
        self.ring.accept(digest(self.published[region]))
        self.accepted = region

    @rule()
    def commit(self) -> None:
        self.ring.commit()
        if self.accepted is not None:
            self.committed, self.accepted = self.accepted, None
            self.fresh = None if self.fresh == self.committed else self.fresh

    @invariant()
    def only_published_results_are_found(self) -> None:
        found = {number: self.ring.find(digest(number)) for number in range(self.next)}
        held = {number: region for number, region in found.items() if region is not None}
        assert held == {number: region for region, number in self.published.items()}


TestRingRules = RingRules.TestCase

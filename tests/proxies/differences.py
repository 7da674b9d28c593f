"""The ways in which the gateway may answer differently from envoyproxy/ratelimit. docs/gateway/migrating.md lists each."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

UNCOUNTED = "a denied request at the default cost is not counted"
CACHED = "a cached denial repeats the statuses of the other descriptors"
NEGATIVE = "the peer counts negative hits as positive"


@dataclass(frozen=True)
class Descriptor:
    entries: tuple[tuple[str, str], ...]
    # The same for all descriptors that share a counter if they have the same unit.
    counter: str
    own_cost: int | None = None
    is_negative: bool = False
    # The requests per unit, and the unit.
    own_limit: tuple[int, str] | None = None


@dataclass(frozen=True)
class Call:
    descriptors: tuple[Descriptor, ...]
    cost: int = 0


@dataclass(frozen=True)
class Status:
    is_over: bool
    # The requests per unit, the unit and the rule's name.
    limit: tuple[int, int, str] | None
    remaining: int


@dataclass(frozen=True)
class Answer:
    is_denied: bool
    statuses: tuple[Status, ...]
    # Those other than the time to the reset.
    headers: tuple[tuple[str, str], ...] = ()


class Unlisted(Exception):
    """A difference that is a fault."""


class History:
    """The calls for one set of keys, as far as they explain a difference."""

    def __init__(self, are_reports: bool, peer_has_negative_hits: bool) -> None:
        self.are_reports, self.peer_has_negative_hits = are_reports, peer_has_negative_hits
        # What the gateway must have counted.
        self.counted: defaultdict[object, int] = defaultdict(int)
        self.causes: dict[object, str] = {}
        # The statuses that the gateway has given to prices in denied requests.
        self.denied: set[tuple[object, Status]] = set()

    def explain(self, call: Call, ours: Answer, theirs: Answer) -> set[str]:
        """Takes the next call, and returns the listed causes of the differences between its answers, if there are any."""
        causes = set()
        for descriptor, our, their in zip(call.descriptors, ours.statuses, theirs.statuses, strict=True):
            if our.limit is None or our.limit != their.limit:
                if our != their:
                    raise Unlisted(f"another rule has matched {descriptor}")
                continue
            counter, size = (descriptor.counter, our.limit[1]), our.limit[0]
            is_denied_price = ours.is_denied and descriptor.own_cost is None and not (call.cost or self.are_reports)
            self.record(counter, descriptor, call, is_denied_price)
            is_alone = sum(other.counter == descriptor.counter for other in call.descriptors) == 1
            # A full counter's first denial is counted, so that a cost of 0 is denied from then on.
            if is_denied_price and is_alone and self.counted[counter] == size:
                self.counted[counter] += 1
            is_stale = our.remaining > max(size - self.counted[counter], 0)
            if our != their and is_denied_price and is_stale and (counter, our) in self.denied:
                causes.add(CACHED)
            elif our != their:
                causes.add(self.cause(counter, size, descriptor, our, their))
            if is_denied_price:
                self.denied.add((counter, our))
        if not causes and ours != theirs:
            raise Unlisted("the statuses agree, but the rest does not")
        if ours.is_denied != theirs.is_denied and self.codes(ours.statuses) == self.codes(theirs.statuses):
            raise Unlisted("the codes of the statuses agree, but the overall code does not")
        return causes

    @staticmethod
    def codes(statuses: Sequence[Status]) -> list[bool]:
        return [status.is_over for status in statuses]

    def record(self, counter: object, descriptor: Descriptor, call: Call, is_denied_price: bool) -> None:
        cost = max(call.cost, 1) if descriptor.own_cost is None else descriptor.own_cost
        if descriptor.is_negative:
            self.counted[counter] = max(self.counted[counter] - cost, 0)
            if not self.peer_has_negative_hits:
                self.causes[counter] = NEGATIVE
        elif is_denied_price:
            self.causes.setdefault(counter, UNCOUNTED)
        else:
            self.counted[counter] += cost

    def cause(self, counter: object, size: int, descriptor: Descriptor, our: Status, their: Status) -> str:
        """Under either cause the gateway has counted less, but never less than it must."""
        if counter not in self.causes:
            raise Unlisted(f"both have counted the same for {descriptor}")
        left = size - self.counted[counter]
        if our.is_over or not their.remaining <= our.remaining <= max(left, 0):
            raise Unlisted(f"the gateway must have from {their.remaining} to {left} left for {descriptor}")
        if their.is_over and left < 0 and not descriptor.is_negative and descriptor.own_cost is not None:
            raise Unlisted(f"the counter of {descriptor} is past its limit")
        return self.causes[counter]

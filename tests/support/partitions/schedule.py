"""The faults of a run. Every run has all of them, and the seed chooses their order, victims, pairs and lengths."""

import itertools
import random
from dataclasses import dataclass

from tests.support.partitions.site import CALLERS, COORDINATORS, CUSTODIANS, DATABASE, HOSTS, STORE, WORKER, Site


@dataclass(frozen=True)
class Kill:
    server: str

    def on(self, site: Site):
        return site.killed(self.server)


@dataclass(frozen=True)
class Freeze:
    server: str

    def on(self, site: Site):
        return site.frozen(self.server)


@dataclass(frozen=True)
class OneWayLoss:
    """Packets vanish in this direction only."""

    senders: tuple[str, ...]
    receivers: tuple[str, ...]

    def on(self, site: Site):
        return site.network.dropping(itertools.product(self.senders, self.receivers), silently=True)


@dataclass(frozen=True)
class Partition:
    one_side: tuple[str, ...]
    other_side: tuple[str, ...]
    silent: bool = True

    def on(self, site: Site):
        links = [*itertools.product(self.one_side, self.other_side), *itertools.product(self.other_side, self.one_side)]
        return site.network.dropping(links, silently=self.silent)


@dataclass(frozen=True)
class Round:
    """Faults at the same time. If they are ``tolerable``, the cluster must serve its callers before they end."""

    faults: tuple[Kill | Freeze | OneWayLoss | Partition, ...]
    seconds: float
    tolerable: bool


def schedule(seed: int) -> list[Round]:
    chance = random.Random(seed)  # noqa: S311 - a seed must repeat the schedule

    def shuffled(items):
        return chance.sample(items, len(items))

    of_a_coordinator = [
        Kill,
        Freeze,
        lambda victim: Partition((victim,), CUSTODIANS, silent=False),
        lambda victim: Partition((victim,), tuple(host for host in HOSTS if host != victim)),
        lambda victim: OneWayLoss((DATABASE, STORE), (victim,)),
        lambda victim: OneWayLoss((victim,), (CALLERS, WORKER)),
    ]
    custodians = shuffled(CUSTODIANS)
    of_another_node = [
        Kill(custodians[0]),
        Freeze(custodians[1]),
        OneWayLoss((custodians[2],), COORDINATORS),
        Partition(tuple(custodians[3:]), COORDINATORS),
        Kill(WORKER),
        Freeze(WORKER),
    ]
    # The coordinators take turns, so that a fault hits the one to which the previous fault has driven the callers.
    victims = itertools.cycle(shuffled(COORDINATORS))
    tolerable = [
        Round((fault_of(next(victims)), other), round(chance.uniform(7, 9), 1), tolerable=True)
        for fault_of, other in zip(shuffled(of_a_coordinator), shuffled(of_another_node), strict=True)
    ]
    no_quorum = Partition(tuple(chance.sample(CUSTODIANS, 3)), COORDINATORS)
    outages = [
        Round((fault,), round(chance.uniform(2, 3), 1), tolerable=False)
        for fault in shuffled([Kill(DATABASE), Freeze(DATABASE), Kill(STORE), Freeze(STORE), no_quorum])
    ]
    # With all custodians and the worker, every kind of operation can succeed.
    last = Round((Kill(next(victims)),), 0, tolerable=True)
    return [*itertools.chain(*zip(tolerable, [*outages, last], strict=True))]

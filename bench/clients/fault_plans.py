"""The faults of `outages.py`: which machine is away, how, and when. Pure."""

import dataclasses
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Literal

type Kind = Literal["pause", "kill", "cut"]

KINDS: tuple[Kind, ...] = ("pause", "kill", "cut")
FAULT_SECONDS = 0.5, 5.0
REST_SECONDS = 1.0, 5.0


@dataclasses.dataclass(frozen=True)
class Fault:
    """`machine` counts from 0. A fault whose `end` is None lasts beyond the run."""

    kind: Kind
    machine: int
    start: float
    end: float | None


type Plan = Callable[[random.Random, int], Iterator[Fault]]


def relay(rng: random.Random, machines: int) -> Iterator[Fault]:
    """Each machine fails at the moment at which the one before returns, and the last stays away."""
    first, second, third = rng.sample(range(machines), 3)
    yield Fault("pause", first, 1, 11)
    yield Fault("pause", second, 11, 14)
    yield Fault("kill", third, 14, None)


def minority(rng: random.Random, machines: int) -> Iterator[Fault]:
    """As many machines fail at once as a majority can spare, each after a rest."""
    latest = [Fault("pause", -1, 0, 0)] * ((machines - 1) // 2)
    while True:
        latest.sort(key=lambda fault: fault.end or 0)
        over, *others = latest
        start = max((over.end or 0) + rng.uniform(*REST_SECONDS), *(fault.start for fault in latest))
        victim = rng.choice(sorted(set(range(machines)) - {fault.machine for fault in others}))
        fault = Fault(rng.choice(KINDS), victim, start, start + rng.uniform(*FAULT_SECONDS))
        latest = [*others, fault]
        yield fault


def in_turn(rng: random.Random, machines: int) -> Iterator[Fault]:
    """Each machine pauses at the moment at which the one before wakes."""
    start = 1.0
    for victim in itertools.cycle(rng.sample(range(machines), machines)):
        end = start + rng.uniform(*FAULT_SECONDS)
        yield Fault("pause", victim, start, end)
        start = end


def pairs(rng: random.Random, machines: int) -> Iterator[Fault]:
    """A second machine fails within half a second after the first has returned. Then all rest."""
    start = 1.0
    while True:
        for victim in rng.sample(range(machines), 2):
            end = start + rng.uniform(*FAULT_SECONDS)
            yield Fault(rng.choice(KINDS), victim, start, end)
            start = end + rng.uniform(0, 0.5)
        start += rng.uniform(*REST_SECONDS)


def draw(plan: Plan, seed: int, machines: int, seconds: float) -> list[Fault]:
    """Returns the faults that begin within `seconds`. All but the permanent ones end by then."""
    faults = itertools.takewhile(lambda fault: fault.start < seconds, plan(random.Random(seed), machines))
    return [dataclasses.replace(fault, end=fault.end and min(fault.end, seconds)) for fault in faults]

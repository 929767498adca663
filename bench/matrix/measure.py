"""Times loads and questions on running servers, and checks their results."""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from model import AGENT, NODE, PEERS, PROMETHEUS, VICTORIA, Answer, Call, Delivery, Load, Question, difference
from servers import Server, wait_for

Result = TypeVar("Result")

# Runs of a question. They are a whole round apart, so that one burst of background work hits only one.
ROUNDS = 3
# A server ends its threads and frees memory after it has responded.
AFTERMATH_SECONDS = 0.01
# A server is quiet if it takes less than this share of a core. One that never is gets measured anyway.
QUIET_SHARE, QUIET_TIMEOUT_SECONDS = 0.15, 10
# For how long: a load is stored in several steps with pauses between them.
QUIET_SECONDS_FOR_LOAD, QUIET_SECONDS_FOR_CALL = 0.3, 0.02
# VictoriaMetrics does not extrapolate rates, and takes one more sample for them.
TOLERANCES = {VICTORIA: 0.05}
# What a refusal or a response of the wrong shape raises.
FAILURES = (OSError, LookupError, TypeError, ValueError)


@dataclass(frozen=True)
class Cost:
    """In seconds. `engine` is a part of `cpu`."""

    cpu: float
    engine: float
    wall: float


@dataclass
class Timing:
    runs: list[Cost] = field(default_factory=list)
    # Empty if every run gave the right answer.
    problem: str = ""

    def least(self) -> Cost:
        """Work in the background only ever adds to a run."""
        return min(self.runs, key=lambda run: run.cpu)


class Stopwatch:
    def __init__(self, servers: Iterable[Server]) -> None:
        self.servers = list(servers)
        self.start = self.now()

    def now(self) -> Cost:
        own, engine = map(sum, zip(*(server.cpu_seconds() for server in self.servers), strict=True))
        return Cost(own + engine, engine, time.monotonic())

    def elapsed(self) -> Cost:
        now, start = self.now(), self.start
        return Cost(now.cpu - start.cpu, now.engine - start.engine, now.wall - start.wall)


def wait_until_quiet(servers: list[Server], seconds: float = QUIET_SECONDS_FOR_LOAD) -> None:
    for _ in range(int(QUIET_TIMEOUT_SECONDS / seconds)):
        watch = Stopwatch(servers)
        time.sleep(seconds)
        if watch.elapsed().cpu < QUIET_SHARE * seconds:
            return


def time_load(load: Load, receiver: str, running: dict[str, Server]) -> Timing:
    servers = [running[name] for name in ([AGENT, NODE] if receiver == AGENT else [receiver])]
    try:
        return Timing([deliver(load, load.deliveries[receiver], servers)])
    except FAILURES as error:
        return Timing(problem=repr(error))


def deliver(load: Load, delivery: Delivery, servers: list[Server]) -> Cost:
    """The CPU time lasts until all is stored and merged, and the wall time until it is acknowledged."""
    bodies, counts = delivery.bodies(), []

    def is_stored() -> bool:
        wait_until_quiet(servers)
        counts.append(delivery.stored())
        return counts[-1] >= load.count

    wait_until_quiet(servers)
    watch = Stopwatch(servers)
    with ThreadPoolExecutor(load.senders) as pool:
        list(pool.map(delivery.send, bodies))
    wall = watch.elapsed().wall
    with suppress(TimeoutError):
        wait_for(load.name, is_stored)
    if counts[-1] != load.count:
        raise ValueError(f"{counts[-1]:.0f} of {load.count} {load.unit} are stored")
    wait_until_quiet(servers)
    spent = watch.elapsed()
    # The queries that counted the items are no part of storing them.
    poll, polls = time_call(delivery.stored, servers)[0], len(counts)
    return Cost(max(spent.cpu - polls * poll.cpu, 0), max(spent.engine - polls * poll.engine, 0), wall)


def time_call(call: Callable[[], Result], servers: list[Server]) -> tuple[Cost, Result]:
    wait_until_quiet(servers, QUIET_SECONDS_FOR_CALL)
    watch = Stopwatch(servers)
    result = call()
    wall = time.monotonic() - watch.start.wall
    time.sleep(AFTERMATH_SECONDS)
    spent = watch.elapsed()
    return Cost(spent.cpu, spent.engine, wall), result


def time_questions(questions: list[Question], running: dict[str, Server]) -> list[dict[str, Timing]]:
    """Returns the timings of each question, by interface or peer."""
    timings = [{caller: Timing() for caller in question.calls} for question in questions]
    for _ in range(ROUNDS):
        for question, by_caller in zip(questions, timings, strict=True):
            answers = {
                caller: ask(call, running[caller if caller in PEERS else NODE], by_caller[caller])
                for caller, call in question.calls.items()
            }
            expected = answers[PROMETHEUS] if question.expected is None else question.expected
            for caller, answer in answers.items():
                wrong = difference(answer, expected, TOLERANCES.get(caller, 1e-9))
                by_caller[caller].problem = by_caller[caller].problem or wrong
                if not expected:
                    by_caller[caller].problem = "the reference is empty, so nothing is checked"
    return timings


def ask(call: Call, server: Server, timing: Timing) -> Answer:
    try:
        cost, answer = time_call(call, [server])
    except FAILURES as error:
        timing.problem = repr(error)
        return {}
    timing.runs.append(cost)
    return answer

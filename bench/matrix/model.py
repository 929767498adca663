"""What the matrix times: loads that are sent to receivers, and questions that have a known answer."""

import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

# A result in a form that every interface can give: a number for each key.
Answer = dict[str, float]
Call = Callable[[], Answer]

NODE, AGENT = "MetaFlow", "agent"
PROMETHEUS, VICTORIA, JAEGER = PEERS = "Prometheus", "VictoriaMetrics", "Jaeger"

# The data ends with a minute that every server treats as complete.
END = int(time.time()) // 60 * 60 - 120
START = END - 3600


@dataclass(frozen=True)
class Delivery:
    """How a load gets to one server."""

    bodies: Callable[[], list[bytes]]
    send: Callable[[bytes], object]
    # Returns the number of the load's items that a query finds.
    stored: Callable[[], float]


@dataclass(frozen=True)
class Load:
    name: str
    count: int
    unit: str
    # By server. The first is ours.
    deliveries: dict[str, Delivery]
    # Prometheus rejects the samples of a series that arrive out of order.
    senders: int = 4
    # The items per CPU second that the node should store, if the cost of redaction is to be measured.
    goal: int = 0


@dataclass(frozen=True)
class Question:
    name: str
    # From the generator's own record. Without one, Prometheus' answer is the reference.
    expected: Answer | None
    # By our interface, or by peer.
    calls: dict[str, Call]


@dataclass(frozen=True)
class Workload:
    signal: str
    # The data that the questions are about.
    loads: list[Load]
    questions: list[Question]
    # For the other receivers. No question is about them.
    further_loads: list[Load] = field(default_factory=list)
    # Whether the node has derived all that the questions need.
    is_ready: Callable[[], bool] = lambda: True


def total(number: float) -> Answer:
    return {"": number}


def members(keys: Iterable[object]) -> Answer:
    return {str(key): 1 for key in keys}


def difference(answer: Answer, expected: Answer, tolerance: float = 1e-9) -> str:
    """Describes the first key that differs. Empty if they agree."""
    for key in sorted(answer | expected):
        if not math.isclose(answer.get(key, math.nan), expected.get(key, math.nan), rel_tol=tolerance):
            return f"{key!r} is {answer.get(key)} instead of {expected.get(key)}"
    return ""

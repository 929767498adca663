"""Prints the table."""

from dataclasses import dataclass

from measure import Timing
from model import PEERS

HEADER = ["gap", "CPU", "engine", "first", "wall", *PEERS, "size", "interface", "what"]
NUMBER_COLUMNS = len(HEADER) - 2
LEGEND = """\
Milliseconds. CPU is the time of node and engine in the cheapest run, and "first" in the first run.
The gap is that divided by the best peer's CPU time (goal: 0.5). Sizes are multiples of the usual input.
"""


@dataclass(frozen=True)
class Row:
    size: float
    interface: str
    name: str
    own: Timing
    peers: dict[str, Timing]

    def cpu_seconds(self) -> float:
        return self.own.least().cpu if self.own.runs else 0

    def gap(self) -> float:
        """0 without a peer."""
        best = min((it.least().cpu for it in self.peers.values() if not it.problem), default=0.0)
        return self.cpu_seconds() / best if best else 0

    def problems(self) -> list[str]:
        timings = {self.interface: self.own, **self.peers}
        wrong = ((caller, it.problem) for caller, it in timings.items() if it.problem)
        return [f"{self.name}, size {self.size:g}, {caller}: {problem}" for caller, problem in wrong]

    def cells(self) -> list[str]:
        own = ["wrong", "", "", ""]
        if not self.own.problem:
            cost = self.own.least()
            own = [milliseconds(it) for it in [cost.cpu, cost.engine, self.own.runs[0].cpu, cost.wall]]
        peers = [peer_cell(self.peers.get(peer)) for peer in PEERS]
        gap = f"{self.gap():.1f}" if self.gap() else ""
        return [gap, *own, *peers, f"{self.size:g}", self.interface, self.name]


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.{1 if seconds < 0.01 else 0}f}"


def peer_cell(timing: Timing | None) -> str:
    if timing is None:
        return ""
    return "wrong" if timing.problem else milliseconds(timing.least().cpu)


def print_table(rows: list[Row]) -> None:
    """The worst gap comes first. Rows without a peer follow, the most expensive first."""
    rows = sorted(rows, key=lambda row: (row.gap(), row.cpu_seconds()), reverse=True)
    lines = [HEADER, *(row.cells() for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    print(LEGEND)
    for line in lines:
        cells = (
            cell.rjust(widths[at]) if at < NUMBER_COLUMNS else cell.ljust(widths[at])
            for at, cell in enumerate(line)
        )
        print("  ".join(cells).rstrip())
    print()

"""The figures that are no CPU time of one call: disk, memory, and the share of redaction."""

from pathlib import Path

import metrics
from measure import Timing, time_load
from model import NODE, Load
from servers import running

# The usual number of active series.
ACTIVE_SERIES = 100_000


def disk(directory: Path) -> str:
    """Measures the part with the most samples of a stopped node, since fresh parts are not merged yet."""
    tables = (
        path for path in directory.rglob("columns.txt") if not path.parent.name.startswith(("tmp", "delete"))
    )
    parts = [
        path.parent
        for path in tables
        if {"metric_key", "native_histogram"} <= set(path.read_text().split("`"))
    ]
    samples, part = max((int((part / "count.txt").read_text()), part) for part in parts)
    size = sum(path.stat().st_size for path in part.iterdir())
    return f"{size / samples:.2f} bytes per sample in a part of {samples:,} (goal: 1.5)"


def memory(size: float) -> str:
    load = metrics.new_series_load(int(ACTIVE_SERIES * size), lambda at: f"metric_{at % 1000}", "metric_.*")
    with running(NODE) as node:
        checked(time_load(load, NODE, {NODE: node}))
        peak = node.peak_bytes() >> 20
    return f"{load.count:,} active series: the node's memory peaks at {peak} MiB (goal: 1 GB per million)"


def redaction(timed: list[tuple[Load, Timing]]) -> list[str]:
    """Sends loads again, to a node that does not redact."""
    lines = []
    with running(NODE, "redaction.enabled = false\n") as node:
        for load, timing in timed:
            cost, plain = checked(timing).least(), checked(time_load(load, NODE, {NODE: node})).least()
            rates = f"{load.count / cost.wall:,.0f} acknowledged per second, {load.count / cost.cpu:,.0f}"
            shares = f"{1 - plain.wall / cost.wall:.0%} and {1 - plain.cpu / cost.cpu:.0%}"
            lines.append(f"{load.count:,} {load.unit}: {rates} stored per CPU second (goal: {load.goal:,})")
            lines.append(f"  redaction costs {shares} of those (goal: 20%)")
    return lines


def checked(timing: Timing) -> Timing:
    if timing.problem:
        raise SystemExit(f"wrong: {timing.problem}")
    return timing

"""Times what users call, beside other stores. Run by `./dev bench matrix`; bench/README.md has the method.

The programs of MetaFlow and its peers must be in PATH, and the engine in METAFLOW_ENGINE. It needs root.
"""

import argparse
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

import footprint
import logs
import metrics
import traces
from measure import Timing, time_load, time_questions
from model import AGENT, NODE, PEERS, Load, Question, Workload
from report import Row, print_table
from servers import Server, isolate, running, wait_for

# With less, some questions would have no rows.
SIZE_MIN = 0.1
STARTED = time.monotonic()


@dataclass
class Run:
    """The measurements at one size. They share a node."""

    size: float
    is_chosen: Callable[[str], object]
    node: Server
    rows: list[Row] = field(default_factory=list)
    # Our timings of the loads that have a goal.
    rated: list[tuple[Load, Timing]] = field(default_factory=list)

    def measure(self, workload: Workload) -> None:
        def is_chosen(load: Load) -> object:
            return self.is_chosen(f"{workload.signal} {load_interface(load)} {load_name(load)}")

        questions, servers = self.chosen_questions(workload), {NODE: self.node}
        with ExitStack() as stack:

            def send(load: Load) -> None:
                servers.update(
                    {it: stack.enter_context(running(it)) for it in load.deliveries if it not in servers}
                )
                self.send(load, servers)

            for load in workload.loads:
                if questions or is_chosen(load):
                    send(load)
            if questions:
                wait_for(f"the counts of {workload.signal}", workload.is_ready)
                self.ask(questions, servers)
            for load in filter(is_chosen, workload.further_loads):
                send(load)

    def chosen_questions(self, workload: Workload) -> list[Question]:
        chosen = []
        for question in workload.questions:
            ours = (caller for caller in question.calls if caller not in PEERS)
            callers = [it for it in ours if self.is_chosen(f"{workload.signal} {it} {question.name}")]
            calls = {it: call for it, call in question.calls.items() if it in callers or it in PEERS}
            chosen += [replace(question, calls=calls)] if callers else []
        return chosen

    def send(self, load: Load, servers: dict[str, Server]) -> None:
        progress(f"size {self.size:g}: {load_name(load)}")
        timings = {server: time_load(load, server, servers) for server in load.deliveries}
        own = timings.pop(next(iter(timings)))
        self.rows.append(Row(self.size, load_interface(load), load_name(load), own, timings))
        self.rated += [(load, own)] if load.goal else []

    def ask(self, questions: list[Question], servers: dict[str, Server]) -> None:
        progress(f"size {self.size:g}: {len(questions)} questions")
        for question, timings in zip(questions, time_questions(questions, servers), strict=True):
            peers = {caller: timings.pop(caller) for caller in PEERS if caller in timings}
            self.rows += [
                Row(self.size, caller, question.name, own, peers) for caller, own in timings.items()
            ]


def load_interface(load: Load) -> str:
    return "agent" if AGENT in load.deliveries else "receiver"


def load_name(load: Load) -> str:
    return f"{load.count:,} {load.unit} by {load.name}"


def progress(text: str) -> None:
    print(f"{time.monotonic() - STARTED:4.0f} s  {text}", file=sys.stderr)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--sizes", type=float, nargs="+", default=[SIZE_MIN, 10], help="multiples of the usual input"
    )
    parser.add_argument(
        "--logs", type=lambda it: Path(it).absolute(), help="a directory with real *.log files"
    )
    parser.add_argument(
        "--only",
        type=re.compile,
        default="",
        metavar="REGEX",
        help="chooses rows by their signal (metrics, logs, traces), interface and name, joined by spaces, "
        "and the figures below the table by 'footprint'",
    )
    arguments = parser.parse_args()
    if min(arguments.sizes) < SIZE_MIN:
        parser.error(f"the least size is {SIZE_MIN}")
    if arguments.logs and not any(arguments.logs.rglob("*.log")):
        parser.error(f"{arguments.logs} has no *.log files")
    return arguments


def measure(size: float, is_chosen: Callable[[str], object], public_logs: Path | None) -> Run:
    with running(NODE) as node:
        run = Run(size, is_chosen, node)
        run.measure(metrics.workload(size))
        run.measure(logs.workload(size, public_logs))
        # Spans come last, because the rollup job and the detector then work in the background.
        run.measure(traces.workload(size))
    return run


def print_footprint(run: Run) -> None:
    progress("footprint")
    if any(row.name.endswith("samples by remote write") for row in run.rows):
        print(footprint.disk(run.node.directory))
    if run.rated:
        print(*footprint.redaction(run.rated), sep="\n")
    print(footprint.memory(run.size))


def main() -> None:
    arguments = parse_arguments()
    isolate()
    if not arguments.logs:
        print("The rows about public logs are left out, because --logs names no directory of them.\n")
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        runs = [measure(size, arguments.only.search, arguments.logs) for size in sorted(arguments.sizes)]
        rows = [row for run in runs for row in run.rows]
        print_table(rows)
        problems = sorted({problem for row in rows for problem in row.problems()})
        print(*(f"wrong: {problem}" for problem in problems), sep="\n", end="\n" if problems else "")
        if arguments.only.search("footprint"):
            print_footprint(runs[-1])
    progress("done")
    sys.exit(bool(problems))


main()

"""The cases of standby-drill, which runs this in the client namespace: drill.py ROUNDS CASE…"""

import json
import shutil
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from cluster import ACTIVE, STANDBY, WORK, Backend, Cluster, lab, wait_until
from workloads import Nbd, Paced, Redis, SharedKey, Threads, Web, Workload, redis

ROUNDS, CASES = int(sys.argv[1]), sys.argv[2:]
WORKLOADS: list[type[Workload]] = [Nbd, Web, Paced, Redis]
# Seconds into the transfers at which the kill happens, and for which the pauses are measured once data flows again.
EARLY_S, LATE_S, WINDOW_S = 0.3, 2.2, 0.4


@dataclass(frozen=True)
class Kill:
    name: str
    backend: str = ""
    node: bool = False
    is_silent: bool = False


KILLS = [
    [Kill("active backend", ACTIVE)],
    [Kill("standby", STANDBY)],
    [Kill("node", node=True)],
    [Kill("node and active backend", ACTIVE, node=True), Kill("machine (silent)", ACTIVE, node=True, is_silent=True)],
]


@dataclass
class Row:
    rounds: int = 0
    failures: int = 0
    gaps_s: list[float] = field(default_factory=list)
    pauses_s: list[float] = field(default_factory=list)


table: defaultdict[tuple[str, str], Row] = defaultdict(Row)
cluster = Cluster()


@contextmanager
def result(case: str, killed: str) -> Iterator[list[str]]:
    """Counts one round, which fails if the caller adds a problem to the list or raises an exception."""
    row, problems = table[case, killed], list[str]()
    row.rounds += 1
    try:
        yield problems
    except BaseException:
        problems.append("aborted")
        raise
    finally:
        row.failures += bool(problems)
        for problem in problems:
            print(f"FAILED {case}, {killed}, round {row.rounds}: {problem}", file=sys.stderr)


@contextmanager
def serving(*kinds: type[Workload]) -> Iterator[list[Backend]]:
    backends = [Backend(program, host) for program in {kind.program for kind in kinds} for host in (ACTIVE, STANDBY)]
    try:
        # The backends of an earlier case have been killed, so they have refused health checks.
        restore(*kinds)
        yield backends
    finally:
        for backend in backends:
            backend.kill()


def restore(*kinds: type[Workload]) -> None:
    """Clears the marks of both pools of each workload, which share their backends' addresses."""
    cluster.restore([f"{kind.name}-active" for kind in kinds], resynchronize)


def resynchronize(pool: str, good: str) -> None:
    """Copies the disk image. The other workloads do not depend on the data of earlier rounds."""
    if pool.startswith(("nbd", "threads")):
        stale = STANDBY if good == ACTIVE else ACTIVE
        with open(WORK / f"image-{good}", "rb") as source, open(WORK / f"image-{stale}", "r+b") as target:
            shutil.copyfileobj(source, target)


def wait_for_progress(loads: list[Workload], since: float) -> None:
    clients = [client for load in loads for client in load.clients]
    wait_until("client data", lambda: all(it.times()[-1:] > [since] or not it.is_running() for it in clients))


def check_protected(loads: list[Workload]) -> dict[Workload, list[str]]:
    """Waits until all clients have connected, and returns the problems of each workload."""
    rows: list[dict] = []

    def are_connected() -> bool:
        # With several groups, both nodes list each connection.
        listed = {it["remote"]: it for it in cluster.rows("conns")}.values()
        rows[:] = [it for it in listed if it["state"].lower() == "established" and "standby" in it]
        return len(rows) >= sum(len(load.clients) for load in loads) or not all(load.is_running() for load in loads)

    def problems(load: Workload) -> list[str]:
        states = [(it["backend"]["name"], it["standby"]) for it in rows if it["service"] == load.pool]
        expected = [(ACTIVE, {"state": "protected", "backend": STANDBY})] * len(load.clients)
        return [] if states == expected else [f"expected protected connections, found {states}"]

    wait_for_progress(loads, 0)
    wait_until("the clients to connect", are_connected)
    return {load: problems(load) for load in loads}


def check_outcome(load: Workload, survivors: str, stale: str) -> list[str]:
    problems = [] if load.finish() else ["a client failed"]
    if not load.is_intact(survivors):
        problems.append("incorrect data")
    return problems + check_stale(load.pool, stale)


def check_stale(pool: str, hosts: str) -> list[str]:
    found = {name: cause for name, cause in cluster.stale().items() if name.startswith(f"{pool}/")}
    expected = {f"{pool}/{host}" for host in hosts}
    return [] if set(found) == expected else [f"expected stale backends {sorted(expected)}, found {found}"]


def kill_round(kinds: list[type[Workload]], backends: list[Backend], kill: Kill, number: int) -> None:
    release, is_early = "both" if number % 4 in (1, 2) else "active", number % 5 == 1
    victims = [backend for backend in backends if backend.host == kill.backend]
    if kill.is_silent and cluster.primary() != ACTIVE:
        lab("switchover")
    primary = cluster.primary()
    cluster.wait_for_health([f"{kind.name}-{release}" for kind in kinds])

    loads = [kind(release) for kind in kinds]
    started = time.monotonic()
    problems = check_protected(loads)
    settled = time.monotonic()
    time.sleep(max(0, started + (EARLY_S if is_early else LATE_S) - settled))

    killed = time.monotonic()
    if kill.is_silent:
        victims[0].plug(False)
    if kill.node:
        cluster.kill(primary)
    for backend in victims:
        backend.signal(signal.SIGKILL)
    for load in loads:
        if not load.is_in_flight():
            problems[load].append("the kill did not interrupt the transfer")
    # The first data may have been sent before the kill, so wait for more.
    wait_for_progress(loads, time.monotonic() + WINDOW_S)
    wait_for_progress(loads, time.monotonic() + WINDOW_S / 4)
    resumed = time.monotonic()
    if kill.node:
        cluster.wait_for_takeover()

    for load in loads:
        case = f"paced, {'early' if is_early else 'late'}" if isinstance(load, Paced) else load.name
        with result(case, kill.name) as found:
            found += problems[load] + check_outcome(load, (ACTIVE + STANDBY).replace(kill.backend, ""), kill.backend)
        table[case, kill.name].gaps_s.append(load.longest_gap(min(settled, killed - EARLY_S / 2), killed))
        table[case, kill.name].pauses_s.append(load.longest_gap(killed, resumed))

    for backend in victims:
        backend.process.wait()
        backend.start()
    if kill.is_silent:
        victims[0].plug(True)
    restore(*kinds)
    cluster.rejoin()


def kills(kinds: list[type[Workload]]) -> None:
    with serving(*kinds) as backends:
        for variants in KILLS:
            started = time.monotonic()
            for number in range(ROUNDS):
                kill_round(kinds, backends, variants[number % len(variants)], number)
            print(f"{variants[0].name}: {ROUNDS} rounds in {time.monotonic() - started:.0f} s", file=sys.stderr)


def differs(case: str, kind: type[Workload]) -> None:
    with serving(kind), result(case, "-") as problems:
        pool, earlier = f"{kind.name}-active", len(cluster.events("backend_stale"))
        cluster.wait_for_health([pool])
        load = kind()
        wait_until("a difference", lambda: f"{pool}/{STANDBY}" in cluster.stale() or not load.is_running())
        problems += check_outcome(load, ACTIVE, STANDBY)
        causes = next(it for it in cluster.rows("backends") if it["name"] == pool)["standby"]["causes"]
        if cluster.stale().get(f"{pool}/{STANDBY}") != "body" or not causes.get("body"):
            problems.append(f"expected the cause 'body', found {cluster.stale()} and unprotected connections {causes}")
        events = [text for text in cluster.events("backend_stale")[earlier:] if pool in text]
        if len(events) != 1 or f"{pool}/{STANDBY}" not in events[0]:
            problems.append(f"expected one backend_stale event, found {events}")
        restore(kind)


def stale() -> None:
    groups = len(json.loads(lab("status", "--json")).get("primaries", [0]))
    pool = "redis-active"

    def check_excluded(step: str) -> list[str]:
        """Verifies the mark, and that new clients use only the other backend although both are up."""
        cluster.wait_for_health([pool])
        problems = check_stale(pool, ACTIVE)
        load = Redis()
        wait_for_progress([load], 0)
        problems += check_outcome(load, STANDBY, ACTIVE)
        if redis(ACTIVE, "DBSIZE") != "0":
            problems.append("the stale backend received writes")
        return [f"after {step}: {problem}" for problem in problems]

    with serving(Redis) as (active, _), result(f"stale, groups = {groups}", "backend, then each node") as problems:
        cluster.wait_for_health([pool])
        load = Redis()
        problems += check_protected([load])[load]
        active.kill()
        wait_for_progress([load], time.monotonic() + WINDOW_S)
        problems += check_outcome(load, STANDBY, ACTIVE)
        active.start()
        problems += check_excluded("the backend's restart")
        for node in "ab" if cluster.primary() == "a" else "ba":
            cluster.kill(node)
            cluster.wait_for_takeover()
            problems += check_excluded(f"the loss of node {node}")
            cluster.rejoin()
        cluster.change("undrain", f"{pool}/{ACTIVE}")
        problems += check_excluded("undrain")
        cluster.change("enable", f"{pool}/{ACTIVE}")
        load = Redis()
        problems += check_protected([load])[load] + check_outcome(load, ACTIVE + STANDBY, "")


def print_rows() -> None:
    for (case, killed), row in sorted(table.items(), key=lambda item: item[0][0]):
        times = ["-"] * 3
        if row.pauses_s:
            values = statistics.median(row.gaps_s), statistics.median(row.pauses_s), max(row.pauses_s)
            times = [f"{seconds * 1000:.0f} ms" for seconds in values]
        print("|", " | ".join([case, killed, str(row.rounds), str(row.failures), *times]), "|")


def main() -> int:
    try:
        if kinds := [kind for kind in WORKLOADS if kind.name in CASES]:
            kills(kinds)
        if "differs" in CASES:
            differs("differs, nbdkit -t 16", Threads)
            differs("differs, shared Redis key", SharedKey)
        if "stale" in CASES:
            stale()
    finally:
        print_rows()
    return int(any(row.failures for row in table.values()))


sys.exit(main())

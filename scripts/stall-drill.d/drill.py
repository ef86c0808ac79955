"""The checks of stall-drill, which runs this in the client namespace: drill.py [LOAD…]"""

import multiprocessing
import ssl
import sys
import time
from collections.abc import Callable
from multiprocessing.synchronize import Event

from hosts import Pair  # type: ignore[import-not-found]
from loads import LOADS, TLS_ECHO_PORT, VIP, connect, tls_context

LOAD_S = 4
TIMEOUT_S = 60
# This allows for one retransmission timeout, because a load may overflow the NIC's queue.
MAX_PAUSE_S = 0.5


def repeat(load: Callable[[], None], has_completed: Event) -> None:
    while True:
        load()
        has_completed.set()


def echo_times(load: Callable[[], None], session: ssl.SSLSocket) -> tuple[list[float], bool]:
    """Returns the session's sorted round-trip times under a load, and whether the load has run without an error."""
    has_completed, times, began = multiprocessing.Event(), [], time.monotonic()
    process = multiprocessing.Process(target=repeat, args=(load, has_completed), daemon=True)
    process.start()
    while (sent := time.monotonic()) < began + (LOAD_S if has_completed.is_set() else TIMEOUT_S):
        session.sendall(b"x")
        if session.recv(1) != b"x":
            raise ConnectionError("the echo is missing")
        times.append(time.monotonic() - sent)
        if not process.is_alive():
            break
        time.sleep(0.005)
    has_run = process.is_alive() and has_completed.is_set()
    process.kill()
    process.join()
    return sorted(times), has_run


def main() -> int:
    loads = {load.__name__: load for load in LOADS}
    if unknown := set(sys.argv[1:]) - set(loads):
        raise SystemExit(f"unknown load '{unknown.pop()}': expected one of {' '.join(loads)}")
    cluster, has_failed = Pair("services"), False
    print("| load | median echo (ms) | slowest echo (ms) | result |\n|---|--:|--:|---|", flush=True)
    with tls_context().wrap_socket(connect(TLS_ECHO_PORT), server_hostname=VIP) as session:
        for name in sys.argv[1:] or loads:
            epoch = cluster.ask("a", "status")["epoch"]
            times, has_run = echo_times(loads[name], session)
            problems = {
                "the load failed": not has_run,
                "the session stalled": times[-1] > MAX_PAUSE_S,
                "the view changed": any(cluster.ask(node, "status")["epoch"] != epoch for node in "ab"),
            }
            has_failed |= any(problems.values())
            result = ", ".join(text for text, applies in problems.items() if applies) or "passed"
            print(f"| {name} | {times[len(times) // 2] * 1e3:.1f} | {times[-1] * 1e3:.1f} | {result} |", flush=True)
    return int(has_failed)


sys.exit(main())

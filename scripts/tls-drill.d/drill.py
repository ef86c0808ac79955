"""The rounds of tls-drill, which runs this in the client namespace: drill.py ROUNDS CLIENT…"""

import filecmp
import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from clients import CA, ECHO_PORT, WORK, Client, service_port
from hosts import LAB_DIR, Daemon, Pair, lab, wait_for  # type: ignore[import-not-found]
from servers import DelayingRelay, serve_pages

ROUNDS, CLIENTS = int(sys.argv[1]), sys.argv[2:]
VIP, CERT, KEY = os.environ["VIP"], Path(os.environ["TLS_CERT"]), Path(os.environ["TLS_KEY"])
TIMEOUT_S = 60
# More than the ten lines after which openssl updates its key.
PROGRESS_LINES = 12
FLOOD_S = 10
# A flood fills the queue with many seconds of work, so a session that waited behind it would exceed this.
MAX_FLOOD_PAUSE_S = 0.5

context = ssl.create_default_context(cafile=CA)
cluster = Pair("services")
runs, failures = Counter[str](), Counter[str]()


def record(case: str, has_passed: bool, problem: str) -> None:
    runs[case] += 1
    if not has_passed:
        failures[case] += 1
        print(f"FAILED {case}, round {runs[case]}: {problem}", file=sys.stderr)


def tls_status(node: str) -> Any:
    return cluster.ask(node, "status")["details"]["tls"]


def advance(clients: list[Client]) -> list[bool]:
    """Waits for more lines, and returns for each client whether it has received them."""
    goals, deadline = [(it, it.lines + PROGRESS_LINES) for it in clients], time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline and not all(it.has_failed or it.lines >= goal for it, goal in goals):
        time.sleep(0.05)
    return [not it.has_failed and it.lines >= goal for it, goal in goals]


def check_progress(cases: dict[str, list[Client]]) -> None:
    named = [(case, client) for case, clients in cases.items() for client in clients]
    for (case, client), has_advanced in zip(named, advance([client for _, client in named]), strict=True):
        record(f"{case}: {client.name}", has_advanced, f"stopped at line {client.lines}\n{''.join(client.output[-5:])}")


def echo(session: ssl.SSLSocket) -> None:
    session.sendall(b"x")
    if session.recv(1) != b"x":
        raise ConnectionError("the echo is missing")


def connect(ticket: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    """Opens a session and waits for an echo, which follows any tickets."""
    session = context.wrap_socket(
        socket.create_connection((VIP, ECHO_PORT), TIMEOUT_S), server_hostname=VIP, session=ticket
    )
    echo(session)
    return session


def start_download(primary: str) -> tuple[subprocess.Popen[bytes], str]:
    """Starts curl and waits for data. Returns the process and the name of its backend."""
    copy = WORK / "copy"
    copy.unlink(missing_ok=True)
    options = [
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--max-time",
        str(TIMEOUT_S),
        "--cacert",
        CA,
        "--output",
        str(copy),
    ]
    curl = subprocess.Popen(["curl", *options, f"https://{VIP}:8080/download"])
    wait_for("the download to begin", lambda: copy.exists() and copy.stat().st_size > 0, TIMEOUT_S)
    rows = [it for it in cluster.ask(primary, "conns") if it["service"] == "files" and it["state"] == "established"]
    return curl, rows[0]["backend"]["name"]


def kill_round(sessions: list[Client], backends: dict[str, Any]) -> None:
    primary, release = cluster.primary(), threading.Event()
    relays = {name: DelayingRelay((VIP, service_port(name)), release) for name in CLIENTS}
    newcomers = [Client(name, "localhost", relay.port) for name, relay in relays.items()]
    wait_for("the clients' second flights", lambda: all(it.is_holding for it in relays.values()), TIMEOUT_S)
    wait_for("the backends to be up", cluster.finds_all_up, TIMEOUT_S)
    before, replayed = tls_status(primary), cluster.count("files", "replayed")
    if before["in_progress"] < len(CLIENTS):
        raise SystemExit(f"expected {len(CLIENTS)} handshakes in progress, found {before['in_progress']}")
    with connect() as session:
        ticket = session.session
    curl, backend = start_download(primary)

    cluster.kill(primary)
    backends[backend].kill()
    lab("kill", primary)  # waits until the process is gone
    release.set()

    check_progress({"session": sessions, "handshake": newcomers})
    for client in newcomers:
        client.stop()
        relays[client.name].stop()
    with connect(ticket) as session:
        record("ticket", bool(session.session_reused), "the session was not resumed")
    is_intact = curl.wait() == 0 and filecmp.cmp(WORK / "download", WORK / "copy", shallow=False)
    backends[backend].start()
    cluster.start()
    replays = cluster.count("files", "replayed") - replayed
    record("replay", is_intact and replays == 1, f"intact download: {is_intact}, replays: {replays}")
    after = tls_status(cluster.primary())
    if "openssl" in CLIENTS:
        record("KeyUpdate", after["key_updates"] > before["key_updates"], "the node received none")
    # A browser would hide a failed handshake by starting another.
    interrupted = after["failures"]["interrupted"] - before["failures"]["interrupted"]
    record("no interrupted handshake", interrupted == 0, f"the node counted {interrupted}")


def echo_times(session: ssl.SSLSocket, seconds: float) -> list[float]:
    """Sends a byte every few milliseconds, and returns the sorted round-trip times."""
    times, end = [], time.monotonic() + seconds
    while (started := time.monotonic()) < end:
        echo(session)
        times.append(time.monotonic() - started)
        time.sleep(0.005)
    return sorted(times)


def flood(bits: int, sessions: list[Client]) -> None:
    """Floods the service with an RSA key of this size, which is also its port."""
    case, primary = f"flood with RSA {bits}", cluster.primary()
    epoch, before = cluster.ask(primary, "status")["epoch"], tls_status(primary)
    command = [sys.executable, str(Path(__file__).with_name("flood.py")), VIP, str(bits)]
    with connect() as session, subprocess.Popen(command) as flooder:
        try:
            times = echo_times(session, FLOOD_S)
            check_progress({"session": sessions})
        finally:
            flooder.terminate()
    shed = tls_status(primary)["failures"]["overload"] - before["failures"]["overload"]
    median_ms, max_ms = times[len(times) // 2] * 1e3, times[-1] * 1e3
    summary = f"{shed} handshakes shed; echo median {median_ms:.1f} ms, maximum {max_ms:.1f} ms"
    print(f"{case}: {summary}", file=sys.stderr)
    record(f"{case}: no stall", shed > 0 and times[-1] < MAX_FLOOD_PAUSE_S, summary)
    epochs = [cluster.ask(node, "status")["epoch"] for node in "ab"]
    record(f"{case}: no failover", epochs == [epoch] * 2, f"the epoch changed from {epoch} to {epochs}")


def reload(node: str) -> subprocess.CompletedProcess[str]:
    command = [os.environ["HOLDFAST"], "reload", "-s", LAB_DIR / f"{node}.sock"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def served_certificate() -> bytes | None:
    with connect() as session:
        return session.getpeercert(binary_form=True)


def renewal(sessions: list[Client]) -> None:
    stop, old, old_key = threading.Event(), served_certificate(), shutil.copy(KEY, WORK)

    def handshakes() -> set[bytes | None]:
        """Returns the certificates that the server presented. Raises an exception if a handshake fails."""
        seen = set()
        while not stop.is_set():
            seen.add(served_certificate())
        return seen

    with ThreadPoolExecutor() as threads:
        loads = [threads.submit(handshakes) for _ in range(4)]
        try:
            lab("renew")
            new = ssl.PEM_cert_to_DER_cert(CERT.with_name("cert.pem").read_text())
            results = [reload(node) for node in "ab"]
            record("renewal: reload", all(it.returncode == 0 for it in results), str(results))
            record("renewal: new certificate", served_certificate() == new, "the primary serves the wrong certificate")
            shutil.copy(old_key, KEY)
            results = [reload(node) for node in "ab"]
            is_rejected = all(it.returncode == 1 for it in results) and served_certificate() == new
            record("renewal: mismatched key is rejected", is_rejected, str(results))
            check_progress({"session": sessions})
        finally:
            stop.set()
    errors = [it.exception() for it in loads if it.exception()]
    is_complete = not errors and set().union(*(it.result() for it in loads)) == {old, new}
    record("renewal: concurrent handshakes", is_complete, f"expected both certificates and no errors, found {errors}")
    lab("switchover")
    record("renewal: new certificate", served_certificate() == new, "the former backup serves the wrong certificate")


def main() -> int:
    serve_pages()
    backends = {host: Daemon("nginx", host) for host in "ab"}
    names = CLIENTS + [f"{name}, TLS 1.2" for name in CLIENTS if name in ("openssl", "gnutls")]
    sessions = [Client(name, VIP, service_port(name)) for name in names]
    try:
        check_progress({"session": sessions})
        for number in range(ROUNDS):
            if failures:
                return 1
            started = time.monotonic()
            kill_round(sessions, backends)
            print(f"round {number + 1} of {ROUNDS}: {time.monotonic() - started:.0f} s", file=sys.stderr)
        for bits in 2048, 4096:
            flood(bits, sessions)
        renewal(sessions)
    finally:
        for session in sessions:
            session.stop()
        print("| case | checks | failures |\n|---|--:|--:|")
        for case, count in sorted(runs.items()):
            print(f"| {case} | {count} | {failures[case]} |")
    return int(bool(failures))


sys.exit(main())

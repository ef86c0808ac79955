"""strays.py SOURCE_PORT ADDRESS PORT: sends ten each of a SYN, a SYN-ACK, an ACK and a UDP datagram."""

import socket
import struct
import sys

SYN = 0x02
ACK = 0x10

source_port = int(sys.argv[1])
address = sys.argv[2]
port = int(sys.argv[3])

family = socket.AF_INET6 if ":" in address else socket.AF_INET
raw = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP)
udp = socket.socket(family, socket.SOCK_DGRAM)
udp.connect((address, port))
addresses = socket.inet_pton(family, udp.getsockname()[0]) + socket.inet_pton(family, address)

for _ in range(10):
    udp.send(b"stray")
    for flags in SYN, SYN | ACK, ACK:
        header = struct.pack("!HHIIBBH", source_port, port, 1, 1, 5 << 4, flags, 1000)
        total = int.from_bytes(addresses + header, "big") + socket.IPPROTO_TCP + 20
        raw.sendto(header + struct.pack("!HH", -total % 0xFFFF, 0), (address, 0))

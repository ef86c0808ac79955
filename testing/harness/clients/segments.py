"""A TCP client that chooses every segment. It uses a spare address of the lab, which the kernel ignores."""

import itertools
import json
import os
import socket
import struct
import subprocess
from collections.abc import Sequence

VIP = os.environ["VIP"]
ADDRESSES = socket.inet_aton("10.77.0.77") + socket.inet_aton(VIP)
ETHERTYPE_IPV4 = 0x0800
SO_RCVBUFFORCE = 33
SYN, RST, ACK = 2, 4, 16
MSS = 88
# The MSS, SACK and a window scale of 7.
SYN_OPTIONS = bytes([2, 4, 0, MSS, 4, 2, 1, 1, 3, 3, 7, 1])

ports = itertools.cycle(range(1024, 65536))


def checksum(data: bytes) -> bytes:
    return (-int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF).to_bytes(2)


class RawClient:
    """Sequence numbers are relative to the first byte of data. The kernel must already have resolved the VIP."""

    def __init__(self, port: int) -> None:
        neighbor = json.loads(subprocess.check_output(["ip", "-json", "neighbor", "show", VIP]))[0]
        self.target = (neighbor["dev"], ETHERTYPE_IPV4, 0, 0, bytes.fromhex(neighbor["lladdr"].replace(":", "")))
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 32 << 20)
        self.socket.bind(self.target[:2])
        self.ports, self.base = (next(ports), port), 0
        self.send(-1, flags=SYN, options=SYN_OPTIONS)
        self.base = self.receive()[0] + 1
        self.send(0)

    def send(self, seq: int, ack: int = 0, data: bytes = b"", flags: int = ACK, options: bytes = b"") -> None:
        numbers = (seq % 2**32, (self.base + ack) % 2**32)
        head = struct.pack("!HHIIBBH", *self.ports, *numbers, (20 + len(options)) << 2, flags, 0xFFFF)
        rest = bytes(2) + options + data
        tcp = head + checksum(ADDRESSES + struct.pack("!HH", 6, 18 + len(rest)) + head + rest) + rest
        ip = struct.pack("!BBHIBB", 0x45, 0, 20 + len(tcp), 0, 64, 6)
        self.socket.sendto(ip + checksum(ip + ADDRESSES) + ADDRESSES + tcp, self.target)

    def sack(self, ack: int, edges: Sequence[int]) -> None:
        blocks = b"".join(((self.base + edge) % 2**32).to_bytes(4) for edge in edges)
        self.send(0, ack, options=bytes([1, 1, 5, 2 + len(blocks)]) + blocks)

    def receive(self) -> tuple[int, int]:
        """Returns the end of the next segment's data, and its acknowledgment number."""
        while True:
            packet = self.socket.recv(64).ljust(64)
            length, source, destination, seq, ack, offset = struct.unpack_from("!2xH16xHHIIB", packet)
            if (destination, source) == self.ports:
                return (seq + length - 20 - (offset >> 2) - self.base) % 2**32, ack

    def finish(self, seq: int, data: bytes) -> None:
        """Sends data, waits until the node has processed it, and resets the connection."""
        self.send(seq, data=data)
        while (ack := self.receive()[1]) <= seq:
            pass
        self.send(ack, flags=RST)
        self.socket.close()

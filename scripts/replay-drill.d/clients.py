"""Clients on the kernel's sockets, which compare each byte with its file."""

import itertools
import socket
import threading
import time
from http.client import HTTPConnection, HTTPException

from hosts import WORK, wait_for

PIECE = 256 << 10
PATIENCE_S = 60


class Download(threading.Thread):
    """One request. It reads at full speed up to `goal`, and slowly beyond, so that it lasts for many kills."""

    def __init__(self, address, name, like=None):
        super().__init__(daemon=True)
        self.address, self.path, self.file = address, f"/{name}", WORK / "www" / (like or name)
        self.size = self.file.stat().st_size
        self.got = self.goal = self.stall_s = 0
        self.is_wrong, self.error = False, None
        self.start()

    def run(self):
        connection = HTTPConnection(self.address, 8080, timeout=PATIENCE_S)
        try:
            connection.connect()
            # A large buffer would hide stalls.
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE)
            connection.request("GET", self.path)
            with connection.getresponse() as answer, open(self.file, "rb", buffering=0) as file:
                if answer.status != 200:
                    raise HTTPException(answer.status)
                while self.got < self.size:
                    self.read(answer, file)
        except (OSError, HTTPException) as error:
            self.error = error
        connection.close()

    def read(self, answer, file):
        began = time.monotonic()
        piece = answer.read1(PIECE if self.got < self.goal else PIECE // 8)
        if not piece:
            raise HTTPException("connection closed before the end of the response")
        self.stall_s = max(self.stall_s, time.monotonic() - began)
        self.is_wrong |= piece != file.read(len(piece))
        self.got += len(piece)
        if self.got > self.goal:
            time.sleep(len(piece) / 4e6)

    def reach(self, goal):
        """Returns whether it came so far."""
        self.goal = goal
        wait_for(f"byte {goal} of {self.path}", lambda: self.got >= goal or not self.is_alive())
        return self.got >= goal


class Asker(threading.Thread):
    """Small requests on a kept connection. It opens another if that is lost."""

    def __init__(self, address):
        super().__init__(daemon=True)
        self.connection = HTTPConnection(address, 8081, timeout=PATIENCE_S)
        self.answers = self.failed = 0
        self.is_wrong = self.stops = False
        self.start()

    def run(self):
        files = itertools.cycle((file.name, file.read_bytes()) for file in WORK.glob("www/small-*"))
        is_failing = False
        while not self.stops:
            try:
                self.ask(*next(files))
                is_failing = False
            except (OSError, HTTPException):
                # An outage counts once.
                self.failed += not is_failing
                is_failing = True
                self.connection.close()
            time.sleep(0.02)
        self.connection.close()

    def ask(self, name, content):
        self.connection.request("GET", f"/{name}")
        answer = self.connection.getresponse()
        if answer.status != 200 or answer.will_close:
            raise HTTPException(answer.status)
        self.is_wrong |= answer.read() != content
        self.answers += 1

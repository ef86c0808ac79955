"""The clients of standby-drill. The drill feeds and drains their pipes, so they keep running until after the kill."""

import itertools
import os
import random
import subprocess
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress

from cluster import WORK, run, wait_until

VIP = os.environ["VIP"]
PIECE = 32 << 10


class Client:
    """An unmodified program. With `source`, its input is open-ended; without, `interval_s` throttles its output."""

    def __init__(self, *command: str, source: Callable[[], bytes] | None = None, interval_s: float = 0) -> None:
        self.name, self.interval_s = command[0], interval_s
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.sent, self.received = bytearray(), bytearray()
        self.write_times: list[float] = []
        self.read_times: list[float] = []
        self.finishing = threading.Event()
        self.threads = [threading.Thread(target=self.read, args=[0 if source else interval_s], daemon=True)]
        if source:
            self.threads.append(threading.Thread(target=self.write, args=[source], daemon=True))
        for thread in self.threads:
            thread.start()

    def write(self, source: Callable[[], bytes]) -> None:
        assert self.process.stdin
        with suppress(BrokenPipeError), self.process.stdin as pipe:
            while not self.finishing.wait(self.interval_s):
                piece = source()
                pipe.write(piece)
                pipe.flush()
                self.sent += piece
                self.write_times.append(time.monotonic())

    def read(self, interval_s: float) -> None:
        assert self.process.stdout
        while piece := os.read(self.process.stdout.fileno(), 2 * PIECE):
            self.read_times.append(time.monotonic())
            self.received += piece
            self.finishing.wait(interval_s)

    def times(self) -> list[float]:
        """Returns the times at which the client made progress."""
        return list(self.read_times or self.write_times)

    def is_running(self) -> bool:
        return self.process.poll() is None

    def finish(self) -> bool:
        """Ends the input, drains the output at full speed, and returns whether the program succeeded."""
        self.finishing.set()
        wait_until(f"{self.name} to exit", lambda: not self.is_running())
        for thread in self.threads:
            thread.join()
        return self.process.returncode == 0


def random_piece() -> bytes:
    return random.randbytes(PIECE)


def redis(host: str, *command: str) -> str:
    """Queries a backend directly."""
    return run("redis-cli", "-h", os.environ[f"ADDRESS_{host}"], *command)


class Workload:
    """The clients of one case in one round."""

    name: str
    program: str
    backend_port: int
    clients: list[Client]

    def __init__(self, release: str = "active") -> None:
        self.pool = f"{self.name}-{release}"
        self.port = self.backend_port + (100 if release == "both" else 0)
        self.start()

    def start(self) -> None:
        raise NotImplementedError

    def is_intact(self, survivors: str) -> bool:
        """Verifies what the finished clients received and what the surviving backends stored."""
        raise NotImplementedError

    def is_running(self) -> bool:
        return all(client.is_running() for client in self.clients)

    def is_in_flight(self) -> bool:
        return self.is_running()

    def finish(self) -> bool:
        return all([client.finish() for client in self.clients])

    def longest_gap(self, begin: float, end: float) -> float:
        """Returns the longest gap in any client's data that ends between the two times."""
        gaps = [gap for client in self.clients for gap in itertools.pairwise(client.times())]
        return max((after - before for before, after in gaps if begin < after <= end), default=0)

    def curl(self, path: str) -> list[str]:
        return ["curl", "-q", "-fsSN", "--noproxy", "*", f"http://{VIP}:{self.port}/{path}"]


class Nbd(Workload):
    name, program, backend_port = "nbd", "nbdkit", 10809

    def start(self) -> None:
        self.image = bytearray((WORK / "image-a").read_bytes())
        command = ["nbdcopy", f"--request-size={PIECE}", "-", f"nbd://{VIP}:{self.port}"]
        self.clients = [Client(*command, source=random_piece)]

    def is_in_flight(self) -> bool:
        # A pipe holds two pieces, and nbdcopy reads the next one only after the previous write has completed.
        return self.is_running() and len(self.clients[0].sent) > 4 * PIECE

    def is_intact(self, survivors: str) -> bool:
        sent = self.clients[0].sent
        self.image[: len(sent)] = sent
        return all((WORK / f"image-{host}").read_bytes() == self.image for host in survivors)


class Web(Workload):
    name, program, backend_port = "web", "nginx", 8080

    def start(self) -> None:
        for path in WORK.glob("root-*/upload"):
            path.unlink()
        self.upload = Client(*self.curl("upload"), "-T", "-", source=random_piece, interval_s=0.01)
        self.download = Client(*self.curl("large"), interval_s=0.05)
        self.clients = [self.upload, self.download]

    def is_in_flight(self) -> bool:
        # The remaining two thirds do not fit in the buffers between nginx and the drill.
        return self.is_running() and 0 < len(self.download.received) < (WORK / "large").stat().st_size / 3

    def is_intact(self, survivors: str) -> bool:
        uploads = [WORK / f"root-{host}/upload" for host in survivors]
        is_stored = all(path.exists() and path.read_bytes() == self.upload.sent for path in uploads)
        return is_stored and self.download.received == (WORK / "large").read_bytes()


class Paced(Workload):
    name, program, backend_port = "paced", "nginx", 8081

    def start(self) -> None:
        self.content = (WORK / "paced").read_bytes()
        self.clients = [Client(*self.curl("paced"))]

    def is_in_flight(self) -> bool:
        return self.is_running() and 0 < len(self.clients[0].received) < 0.95 * len(self.content)

    def is_intact(self, survivors: str) -> bool:
        return self.clients[0].received == self.content


class Redis(Workload):
    name, program, backend_port = "redis", "redis", 6379

    def start(self) -> None:
        # New keys make the round independent of the data that a restarted backend has lost.
        self.keys = [uuid.uuid4().hex for _ in range(4)]
        self.clients = [self.counter(key, 1) for key in self.keys]

    def counter(self, key: str, batch: int) -> Client:
        # An interactive redis-cli starts with COMMAND DOCS, whose reply has a different order in each server process.
        commands = f"INCR {key}\n".encode() * batch
        address = f"TCP:{VIP}:{self.port},nodelay"
        return Client("socat", "-t", "30", "-", address, source=lambda: commands, interval_s=0.01)

    def is_intact(self, survivors: str) -> bool:
        for key in set(self.keys):
            clients = [client for client, own in zip(self.clients, self.keys, strict=True) if own == key]
            count = sum(client.sent.count(b"\n") for client in clients)
            replies = [[int(reply.removeprefix(b":")) for reply in it.received.split()] for it in clients]
            is_consecutive = sorted(itertools.chain(*replies)) == list(range(1, count + 1))
            is_ordered = all(values == sorted(values) for values in replies)
            if not (is_consecutive and is_ordered and all(redis(it, "GET", key) == str(count) for it in survivors)):
                return False
        return True


class SharedKey(Redis):
    def start(self) -> None:
        self.keys = [uuid.uuid4().hex] * 8
        self.clients = [self.counter(key, 5) for key in self.keys]


class Threads(Workload):
    name, program, backend_port = "threads", "threads", 10810

    def start(self) -> None:
        options = ["--connections=1", "--requests=64", f"--request-size={PIECE}"]
        self.clients = [Client("nbdcopy", *options, str(WORK / "large"), f"nbd://{VIP}:{self.port}")]

    def is_intact(self, survivors: str) -> bool:
        content = (WORK / "large").read_bytes()
        return all((WORK / f"image-{host}").read_bytes().startswith(content) for host in survivors)

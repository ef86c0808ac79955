"""Clients that ask all the time, try again until they are answered, and count what they noticed.

Arguments: the address, and a file whose appearance ends them. Prints a JSON object with a tally for each kind of client.
"""

import asyncio
import json
import pathlib
import socket
import struct
import sys
from time import monotonic

HOST, STOP = sys.argv[1], pathlib.Path(sys.argv[2])
CLIENTS = 5  # of each kind
INTERVAL_S = 0.02
TIMEOUT_S = 5
RETRY_S = 0.05
LAST_ANSWERS_S = 20


class Redis:
    """A counter, on a connection that stays."""

    name = "Redis"
    port, stays, timeout_s = 6379, True, TIMEOUT_S

    async def log_in(self, reader, writer):
        pass

    async def ask(self, reader, writer):
        writer.write(b"INCR steady\r\n")
        expect((await reader.readuntil(b"\n")).startswith(b":"))


class Postgres:
    """A query, on a connection that stays."""

    name = "PostgreSQL"
    port, stays, timeout_s = 5432, True, TIMEOUT_S
    # The server is to forget connections whose other end has died.
    SETTINGS = b"user\0postgres\0database\0postgres\0tcp_keepalives_idle\0005\0\0"

    async def log_in(self, reader, writer):
        writer.write(struct.pack("!II", len(self.SETTINGS) + 8, 3 << 16) + self.SETTINGS)
        await self.until_ready(reader)

    async def ask(self, reader, writer):
        query = b"SELECT 1\0"
        writer.write(struct.pack("!cI", b"Q", len(query) + 4) + query)
        await self.until_ready(reader)

    async def until_ready(self, reader):
        kind = b""
        while kind != b"Z":
            kind, length = struct.unpack("!cI", await reader.readexactly(5))
            expect(kind != b"E")
            await reader.readexactly(length - 4)


class Nginx:
    """A page, each on a new connection."""

    name = "nginx"
    port, stays, timeout_s = 8080, False, TIMEOUT_S

    async def log_in(self, reader, writer):
        pass

    async def ask(self, reader, writer):
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        expect((await reader.read()).endswith(b"\r\n\r\nright\n"))


class Watch:
    """A subscriber, who is told something every 50 ms and says nothing itself."""

    name = "watch"
    port, stays, timeout_s = 6379, True, None

    async def log_in(self, reader, writer):
        writer.write(b"SUBSCRIBE steady\r\n")

    async def ask(self, reader, writer):
        while await reader.readuntil(b"\n") != b"news\r\n":
            pass


def expect(is_right):
    if not is_right:
        raise ValueError("unexpected response")


async def connect(kind):
    reader, writer = await asyncio.open_connection(HOST, kind.port)
    end = writer.get_extra_info("socket")
    # Who only listens learns by this that the other end has died.
    end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (socket.TCP_KEEPIDLE, 5), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 3):
        end.setsockopt(socket.IPPROTO_TCP, option, value)
    return reader, writer


async def answer(kind, tally, connection):
    """Asks until there is an answer. Returns the connection if it stays."""
    while True:
        try:
            if connection is None:
                connection = await asyncio.wait_for(connect(kind), TIMEOUT_S)
                await asyncio.wait_for(kind.log_in(*connection), TIMEOUT_S)
            await asyncio.wait_for(kind.ask(*connection), kind.timeout_s)
            if kind.stays:
                return connection
            connection[1].close()
            return None
        except (OSError, EOFError, ValueError, asyncio.TimeoutError) as error:
            print(f"{monotonic():.3f} {kind.name}: {error!r}", file=sys.stderr)
            tally["errors"] += 1
            if connection is not None:
                tally["lost"] += 1
                connection[1].transport.abort()
                connection = None
            await asyncio.sleep(RETRY_S)


async def steady(kind, tally):
    connection = None
    due = monotonic()
    while not STOP.exists():
        await asyncio.sleep(due - monotonic())
        try:
            connection = await answer(kind, tally, connection)
        finally:
            stall_ms = round((monotonic() - due) * 1000)
            tally["longest_stall_ms"] = max(tally["longest_stall_ms"], stall_ms)
        tally["answers"] += 1
        due = max(due + INTERVAL_S, monotonic()) if kind.timeout_s else monotonic()


async def main():
    tallies, tasks = {}, []
    for kind in Redis(), Postgres(), Nginx(), Watch():
        tally = tallies[kind.name] = {"answers": 0, "errors": 0, "lost": 0, "longest_stall_ms": 0}
        tasks += [asyncio.create_task(steady(kind, tally)) for _ in range(CLIENTS)]
    while not STOP.exists():
        await asyncio.sleep(0.1)
    _, unanswered = await asyncio.wait(tasks, timeout=LAST_ANSWERS_S)
    for task in unanswered:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    print(json.dumps({"unanswered": len(unanswered), "clients": tallies}))


asyncio.run(main())

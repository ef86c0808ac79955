"""Redis clients that send requests at a fixed rate, and reconnect at once when a connection breaks.

Arguments: address, port, and a file whose appearance ends them. Prints the time of each answer as JSON.
"""

import asyncio
import json
import pathlib
import sys
from time import monotonic, time

HOST, PORT, STOP = sys.argv[1], int(sys.argv[2]), pathlib.Path(sys.argv[3])
CLIENTS = 50
INTERVAL_S = 0.05


async def client(number, result):
    offset_s = number * INTERVAL_S / CLIENTS
    answers = result["original"]
    while True:
        reader, writer = await asyncio.open_connection(HOST, PORT)
        try:
            while True:
                writer.write(b"INCR picture\r\n")
                if not (await reader.readuntil(b"\n")).startswith(b":"):
                    raise ValueError("unexpected response")
                answers.append(time())
                await asyncio.sleep((offset_s - monotonic()) % INTERVAL_S)
        except (OSError, EOFError):
            writer.transport.abort()
            result["lost"] += answers is result["original"]
            answers = result["reconnected"]


async def main():
    result = {"clients": CLIENTS, "interval_s": INTERVAL_S, "lost": 0, "original": [], "reconnected": []}
    tasks = [asyncio.create_task(client(number, result)) for number in range(CLIENTS)]
    while not STOP.exists():
        failed, _ = await asyncio.wait(tasks, timeout=0.1)
        for task in failed:
            raise task.exception()
    print(json.dumps(result))


asyncio.run(main())

"""The backends and nodes of standby-drill. Builds on replay-drill.d/hosts.py."""

import json
import os
from collections.abc import Callable, Iterable
from typing import Any

from hosts import COMMANDS, LAB_DIR, WORK, Daemon, Pair, lab, run, wait_for  # type: ignore[import-not-found]

__all__ = ["WORK", "lab", "run"]

ACTIVE, STANDBY = "a", "b"
PORTS = {"nbdkit": 10809, "threads": 10810, "nginx": 8080, "redis": 6379}
# nbdkit has no configuration file, so its file contains command-line arguments.
NBDKIT = ["sh", "-c", 'exec nbdkit $(cat "$0")']
COMMANDS.update(nbdkit=NBDKIT, threads=NBDKIT, redis=[WORK / "redis-server"])


def wait_until(what: str, condition: Callable[[], object]) -> None:
    wait_for(what, condition, 30)


class Backend(Daemon):
    def __init__(self, program: str, host: str) -> None:
        self.program, self.host, self.port = program, host, PORTS[program]
        self.start()


class Cluster(Pair):
    def __init__(self) -> None:
        super().__init__("pools")
        self.dead: str | None = None

    def command(self, node: str, *words: str) -> str:
        return run(os.environ["HOLDFAST"], *words, "-s", LAB_DIR / f"{node}.sock")

    def primaries(self) -> list[str]:
        """Returns the nodes that serve at least one group."""
        return [node for node in "ab" if node != self.dead and self.ask(node, "status")["serving"]]

    def wait_for_takeover(self) -> None:
        def serves_all_groups() -> bool:
            status = self.ask("b" if self.dead == "a" else "a", "status")
            return status["serving"] and all(it["role"] == "primary" for it in status.get("groups") or [status])

        wait_until("the takeover", serves_all_groups)

    def rejoin(self) -> None:
        if self.dead:
            self.start()
            self.dead = None

    def rows(self, command: str) -> list[Any]:
        return [row for node in self.primaries() for row in self.ask(node, command)]

    def stale(self) -> dict[str, str]:
        """Returns the cause for each stale POOL/BACKEND."""
        backends = [(pool["name"], it) for pool in self.rows("backends") for it in pool["backends"]]
        return {f"{pool}/{it['name']}": it["stale"] for pool, it in backends if "stale" in it}

    def events(self, name: str) -> list[str]:
        lines = self.command(self.primaries()[0], "events", "--json").splitlines()
        return [event["text"] for event in map(json.loads, lines) if event["name"] == name]

    def change(self, action: str, backend: str) -> None:
        for node in self.primaries():
            self.command(node, "backends", action, backend)

    def wait_for_health(self, pools: Iterable[str]) -> None:
        nodes = [node for node in "ab" if node != self.dead]

        def are_up() -> bool:
            rows = [pool for node in nodes for pool in self.ask(node, "backends") if pool["name"] in pools]
            return all(it["health"]["state"] == "up" for pool in rows for it in pool["backends"])

        wait_until("the backends to be up", are_up)

    def restore(self, pools: list[str], resynchronize: Callable[[str, str], None]) -> None:
        """Returns the stale backends of these pools to service with the procedure from the manual."""
        self.wait_for_health(pools)
        for backend in self.stale():
            pool, stale = backend.split("/")
            if pool not in pools:
                continue
            good = STANDBY if stale == ACTIVE else ACTIVE
            self.change("disable", f"{pool}/{good}")
            resynchronize(pool, good)
            self.change("enable", backend)
            self.change("undrain", f"{pool}/{good}")

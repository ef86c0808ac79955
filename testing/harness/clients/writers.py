"""Writes to a database through the VIP, and prints a JSON line for each attempt. Usage: writers.py RECIPE CLIENTS.

Client 0 connects anew for each write. The others behave like a connection pool: they keep their session until it
breaks, even if the server rejects their writes.
"""

import json
import os
import sys
import threading
import time
from importlib import import_module
from typing import Any

VIP = os.environ["VIP"]


class Postgres:
    def __init__(self) -> None:
        self.driver = import_module("psycopg2")
        self.rejection = self.driver.errors.ReadOnlySqlTransaction

    def connect(self) -> str:
        self.connection = self.driver.connect(host=VIP, user="postgres")
        self.connection.autocommit = True
        return "pg" + self.query("SELECT inet_server_addr()")[-1]

    def query(self, statement: str) -> Any:
        with self.connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0]

    def write(self) -> None:
        self.query("INSERT INTO writes VALUES (DEFAULT) RETURNING id")

    def close(self) -> None:
        self.connection.close()


class Galera(Postgres):
    def __init__(self) -> None:
        self.driver = import_module("pymysql")
        # The driver has one exception for rejected writes and for broken connections.
        self.rejection = ()

    def connect(self) -> str:
        self.connection = self.driver.connect(host=VIP, user="app", database="app", autocommit=True)
        return self.query("SELECT @@wsrep_node_name")


class Redis:
    def __init__(self) -> None:
        self.driver = import_module("redis")
        self.rejection = self.driver.ReadOnlyError

    def connect(self) -> str:
        # The driver's usual client would hide a lost session by reconnecting.
        self.connection = self.driver.Connection(host=VIP, password="app", decode_responses=True)
        return "redis" + self.query("CONFIG", "GET", "bind")[1][-1]

    def query(self, *command: str) -> Any:
        self.connection.send_command(*command)
        return self.connection.read_response()

    def write(self) -> None:
        self.query("INCR", "writes")

    def close(self) -> None:
        self.connection.disconnect()


def run(client: int, database: Postgres | Redis) -> None:
    backend = None
    while True:
        error, sent = None, time.time()
        try:
            backend = backend or database.connect()
            sent = time.time()
            database.write()
        except database.rejection as rejection:
            error = repr(rejection)
        except Exception as failure:
            backend, error = None, repr(failure)
        attempt = {"client": client, "sent": sent, "backend": backend, "error": error}
        os.write(1, f"{json.dumps(attempt)}\n".encode())
        if client == 0 and backend:
            database.close()
            backend = None
        time.sleep(0.04 if backend else 0.2)


if __name__ == "__main__":
    kind = {"patroni": Postgres, "galera": Galera, "redis": Redis}[sys.argv[1]]
    for number in range(int(sys.argv[2])):
        threading.Thread(target=run, args=(number, kind())).start()

"""What the drill starts and kills: servers, proxies and nodes."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

WORK = Path(os.environ["WORK"])
LAB_DIR = Path(os.environ["LAB_DIR"])
COMMANDS = {
    "nginx": ["nginx", "-e", "stderr", "-c"],
    "apache": ["apache2", "-DFOREGROUND", "-f"],
    "haproxy": ["haproxy", "-db", "-f"],
    # sshd needs a folder in /run: it gets a /run of its own.
    "sshd": ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs run /run && mkdir /run/sshd && exec "$@"',
             "-", shutil.which("sshd"), "-D", "-e", "-f"],
}


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def lab(*words):
    return run(os.environ["LAB"], *words)


def wait_for(what, condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out after {seconds} s waiting for {what}")
        time.sleep(0.005)


class Daemon:
    """A server or proxy in a namespace of the lab, with its process group."""

    def __init__(self, program, host):
        self.program, self.host = program, host
        self.port = 2222 if program == "sshd" else 8080
        self.start()

    def sockets(self, state, flags=""):
        return run("ss", "-N", f"hf-{self.host}", f"-HOtn{flags}", "state", state, f"sport = :{self.port}")

    def start(self):
        name = WORK / f"{self.program}-{self.host}"
        wait_for(f"the port of {name.name} to be free", lambda: not self.sockets("listening"), 20)
        name.with_suffix(".pid").unlink(missing_ok=True)
        command = ["ip", "netns", "exec", f"hf-{self.host}", *COMMANDS[self.program], f"{name}.conf"]
        with open(f"{name}.err", "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        wait_for(f"{name.name} to listen", lambda: self.sockets("listening"), 20)

    def signal(self, number):
        os.killpg(self.process.pid, number)

    def kill(self):
        if self.process.returncode is None:
            self.signal(signal.SIGKILL)
            self.process.wait()

    def written(self):
        """For each download, the bytes that the server has given to its kernel."""
        return [
            int(line.split()[1]) + sum(map(int, re.findall(r"bytes_acked:(\d+)", line)))
            for line in self.sockets("established", "i").splitlines()
        ]

    def plug(self, is_in):
        run("ip", "link", "set", f"web-{self.host}", *(["master", "lan"] if is_in else ["nomaster"]))


class Proxy(Daemon):
    """It is started again as soon as it is dead, in place of a standby."""

    address = os.environ["BACKEND_ADDRESS"]

    def __init__(self, name):
        self.name = name
        super().__init__(name.lower(), "backend")

    stop = Daemon.kill


class Pair:
    """The lab's two nodes."""

    name, address = "Holdfast", os.environ["VIP"]

    def __init__(self, pools="unchecked"):
        os.environ["LAB_EXTRA"] = (WORK / f"{pools}.toml").read_text()
        lab("start")
        self.dead = None

    def ask(self, node, command):
        return json.loads(run(os.environ["HOLDFAST"], command, "--json", "-s", LAB_DIR / f"{node}.sock"))

    def primary(self):
        return next(node for node in "ab" if self.ask(node, "status")["serving"])

    def count(self, pool, name):
        return next(it for it in self.ask(self.primary(), "backends") if it["name"] == pool)["counters"][name]

    def finds_all_up(self):
        servers = [it for node in "ab" for pool in self.ask(node, "backends") for it in pool["backends"]]
        return all(it["health"]["state"] == "up" for it in servers if it["health"])

    def kill(self, node):
        self.dead = node
        os.kill(int((LAB_DIR / f"{node}.pid").read_text().split()[0]), signal.SIGKILL)

    def start(self):
        lab("kill", self.dead)  # waits until it is gone
        lab("start", self.dead)

    def stop(self):
        lab("stop")

"""The cases of replay-drill, which runs this in the clients' namespace: drill.py ROUNDS CASE…"""

import os
import re
import signal
import statistics
import subprocess
import sys
import time
from contextlib import contextmanager

from clients import Asker, Download
from hosts import WORK, Daemon, Pair, Proxy, lab, run, wait_for

ROUNDS = int(sys.argv[1])
MIB = 1 << 20
# More than all buffers between a server and its client.
MARGIN = 48 * MIB
LOADS = {"nginx": ("nginx", "large"), "apache": ("apache", "large"), "paced": ("nginx", "paced")}
HEADINGS = ["proxy", "backend", "killed", "kills", "downloads lost", "small requests failed", "data",
            "median stall", "longest stall"]
rows, checks = [], []


@contextmanager
def serving(program, make_front):
    servers = [Daemon(program, host) for host in "ab"]
    front = make_front()
    yield front, servers
    front.stop()
    for server in servers:
        server.kill()


def busy_one(servers):
    """The server that has the only download, if there is just one."""
    busy = [server for server in servers for _ in server.written()]
    return busy[0] if len(busy) == 1 else None


class Row:
    """ROUNDS kills of one kind: `server`, `node`, `both` or `machine`."""

    def __init__(self, front, servers, load, killed):
        self.front, self.servers, self.load, self.killed = front, servers, load, killed
        self.is_ours = isinstance(front, Pair)
        self.downloads, self.stalls_s, self.kills = [], [], 0
        self.askers = [Asker(front.address) for _ in range(8)]

    def run(self):
        began, before = time.monotonic(), self.replays()
        for _ in range(2 * ROUNDS + 5):
            if self.kills < ROUNDS:
                self.await_askers()
                self.strike(self.download())
        self.finish()
        self.await_askers()
        for asker in self.askers:
            asker.stops = True
        for asker in self.askers:
            asker.join()
        self.report(self.replays() - before)
        print(*rows[-1], f"took {time.monotonic() - began:.0f} s", sep=", ", file=sys.stderr)

    def replays(self):
        return self.front.count("large", "replayed") if self.is_ours else 0

    def await_askers(self):
        before = [(asker, asker.answers) for asker in self.askers]
        wait_for("the small requests to succeed", lambda: all(asker.answers > count for asker, count in before))

    def finish(self):
        for download in self.downloads[-1:]:
            download.reach(download.size)
            download.join()

    def download(self):
        """One that is under way. The last kill comes near the end, where a replay takes longest."""
        last = self.downloads[-1] if self.downloads else None
        if not (last and last.is_alive() and last.got < last.size - MARGIN):
            self.finish()
            last = Download(self.front.address, LOADS[self.load][1])
            self.downloads.append(last)
        late = last.size - MARGIN if self.kills == ROUNDS - 1 else 0
        last.reach(max(late, last.got + min(MIB, last.size // 8)))
        return last

    def node_to_kill(self, server):
        if self.killed != "machine":
            return self.front.primary()
        # The servers take turns; so each machine is lost as the primary's, then as the backup's.
        if (self.front.primary() == server.host) != (self.kills % 4 < 2):
            lab("switchover")
        return server.host

    def strike(self, download):
        """Kills once and repairs, unless no server is in the middle of the answer."""
        server = busy_one(self.servers)
        if not server:
            return
        node = [self.node_to_kill(server)] if self.is_ours else []
        download.stall_s = 0
        # Stopped, it cannot finish between the proof and the kill.
        server.signal(signal.SIGSTOP)
        written = sum(server.written())
        if not 0 < download.got <= written < download.size * 0.99:
            server.signal(signal.SIGCONT)
            return
        download.goal = beyond = written + min(MIB, download.size // 100)
        if self.killed == "machine":
            server.plug(False)  # no FIN or RST gets out
        if self.killed != "server":
            self.front.kill(*node)
        if self.killed == "node":
            server.signal(signal.SIGCONT)
        else:
            server.kill()
        self.kills += 1
        if download.reach(beyond):
            self.stalls_s.append(download.stall_s)
        self.repair(server)

    def repair(self, server):
        if self.is_ours:
            self.await_askers()  # they must not need what was killed
        if self.killed != "node":
            server.start()
        if self.killed == "machine":
            server.plug(True)
        if self.killed != "server":
            self.front.start()
        if self.killed == "machine":
            wait_for("both backends to be up", self.front.finds_all_up)

    def report(self, replays):
        lost = [(it.got, it.error) for it in self.downloads if it.got != it.size]
        failed = sum(asker.failed for asker in self.askers)
        asked = failed + sum(asker.answers for asker in self.askers)
        is_wrong = any(client.is_wrong for client in self.downloads + self.askers)
        stalls = [f"{of(self.stalls_s):.2f} s" if self.stalls_s else "-" for of in (statistics.median, max)]
        names = [self.front.name, self.load, self.killed]
        rows.append([*names, self.kills, f"{len(lost)} of {len(self.downloads)}", f"{failed} of {asked:,}",
                     "CORRUPT" if is_wrong else "intact", *stalls])
        too_few = self.killed != "node" and replays < self.kills
        if self.kills < ROUNDS or self.is_ours and (lost or failed or is_wrong or too_few):
            checks.append((f"{', '.join(names)}: {self.kills} kills, {replays} replays, lost downloads (offset, error): {lost}", False))


def kills(load, make_front=Pair):
    with serving(LOADS[load][0], make_front) as (front, servers):
        for killed in ("server", "node", "both"):
            Row(front, servers, load, killed).run()


def proxies():
    for name in ("HAProxy", "nginx"):
        for load in LOADS:
            kills(load, lambda: Proxy(name))


def machines():
    with serving("nginx", lambda: Pair("checked")) as (pair, servers):
        wait_for("both backends to be up", pair.finds_all_up)
        Row(pair, servers, "nginx", "machine").run()


def differs():
    content = bytearray(os.urandom(2 * MARGIN))
    for name in ("a", "b", "first"):
        (WORK / f"www/differs-{name}").write_bytes(content)
    with serving("nginx", Pair) as (pair, servers):
        download = Download(pair.address, "differs", like="differs-first")
        download.reach(MIB)
        first = busy_one(servers)
        first.signal(signal.SIGSTOP)
        written = sum(first.written())
        content[1000] ^= 1
        other = WORK / f"www/differs-{'b' if first.host == 'a' else 'a'}"
        other.write_bytes(content)
        # nginx makes its ETag of the length and of the file time in seconds.
        os.utime(other, (0, other.stat().st_mtime + 1))
        first.kill()
        download.reach(download.size)
        is_reset = isinstance(download.error, ConnectionResetError)
        checks.append(("differs: a one-bit difference is detected and the client connection is reset",
                       is_reset and pair.count("large", "diverged") == 1))
        checks.append((f"differs: received {download.got:,} correct bytes of the {written:,} that the first backend wrote",
                       not download.is_wrong and download.got <= written < download.size))


def sftp():
    for key in ("host-key", "user-key"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", WORK / key)
    (WORK / "known").write_text(f"[{Pair.address}]:2222 {(WORK / 'host-key.pub').read_text()}")
    source, copy = WORK / "www/large", WORK / "copy"
    with serving("sshd", Pair) as (pair, servers), open(source, "rb") as file:
        client = subprocess.Popen(
            ["sftp", "-q", "-F", "none", "-i", WORK / "user-key", "-o", f"UserKnownHostsFile={WORK}/known",
             "-o", "BatchMode=yes", "-o", "IdentityAgent=none", "-l", "80000", "-P", "2222",
             f"root@{pair.address}:{source}", copy], stdin=subprocess.DEVNULL, stdout=sys.stderr)
        wait_for("sftp to begin", lambda: copy.exists() and copy.stat().st_size > MIB, 20)
        first = busy_one(servers)
        first.kill()
        # A session is a process group of its own.
        os.killpg(os.getpgid(int(re.search(r"pid=(\d+)", first.sockets("established", "p"))[1])), signal.SIGKILL)
        status, got = client.wait(90), copy.read_bytes()
        checks.append((f"sftp: not replayed; exited with code {status} after {len(got):,} correct bytes",
                       status != 0 and got == file.read(len(got)) and pair.count("ssh", "replayed") == 0))


def main():
    others = {case.__name__: case for case in (differs, sftp, machines, proxies)}
    for case in sys.argv[2:]:
        if case in LOADS:
            kills(case)
        else:
            others[case]()
    for row in [HEADINGS, ["---"] * len(HEADINGS), *rows] if rows else []:
        print("|", " | ".join(map(str, row)), "|")
    for words, holds in checks:
        print("ok    " if holds else "FAILED", words)
    return 0 if all(holds for _, holds in checks) else 1


sys.exit(main())

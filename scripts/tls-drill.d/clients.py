"""The clients of tls-drill. Each one has a single TLS session, through which it must receive the lines 0, 1, 2…"""

import base64
import hashlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

WORK, CA = Path(os.environ["WORK"]), os.environ["TLS_CA"]
ECHO_PORT, PAGES_PORT = 8007, 8443
INTERVAL_S = 0.05
# These clients download the lines from a backend. The others send them to an echo service.
WEB_CLIENTS = ("curl", "chromium")


def service_port(name: str) -> int:
    return PAGES_PORT if name in WEB_CLIENTS else ECHO_PORT


def chromium(url: str) -> list[str]:
    key = subprocess.check_output(["openssl", "pkey", "-in", os.environ["TLS_KEY"], "-pubout", "-outform", "DER"])
    pin = base64.b64encode(hashlib.sha256(key).digest()).decode()
    options = "--headless --no-sandbox --disable-gpu --disable-background-networking --no-proxy-server"
    # With a debugging port, the browser keeps running after the page has loaded.
    options += " --enable-logging=stderr --remote-debugging-port=0"
    profile = tempfile.mkdtemp(dir=WORK)
    return [
        "chromium",
        *options.split(),
        f"--user-data-dir={profile}",
        f"--ignore-certificate-errors-spki-list={pin}",
        url,
    ]


def command(name: str, host: str, port: int) -> list[str]:
    address = f"{host}:{port}"
    if name == "chromium":
        return chromium(f"https://{address}/")
    openssl = ["openssl", "s_client", "-brief", "-verify_return_error", "-CAfile", CA, "-connect", address]
    gnutls = ["gnutls-cli", "--x509cafile", CA, "--port", str(port), host]
    return {
        "curl": [
            "curl",
            "--silent",
            "--show-error",
            "--no-buffer",
            "--noproxy",
            "*",
            "--cacert",
            CA,
            f"https://{address}/lines",
        ],
        "openssl": openssl,
        "openssl, TLS 1.2": [*openssl, "-tls1_2"],
        "gnutls": gnutls,
        "gnutls, TLS 1.2": [*gnutls, "--priority", "NORMAL:-VERS-TLS1.3:-CIPHER-ALL:+CHACHA20-POLY1305"],
        "python": [sys.executable, str(Path(__file__).with_name("client.py")), host, str(port), CA],
        "go": ["env", f"SSL_CERT_FILE={CA}", str(WORK / "go-client"), address],
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", str(WORK), "Client", host, str(port), CA],
    }[name]


class Client:
    def __init__(self, name: str, host: str, port: int) -> None:
        self.name, self.lines, self.has_failed = name, 0, False
        self.output: list[str] = []
        self.process = subprocess.Popen(
            command(name, host, port),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=1,
            errors="replace",
            start_new_session=True,
        )
        threading.Thread(target=self.follow, daemon=True).start()

    def send(self, line: str) -> None:
        if self.name not in WEB_CLIENTS:
            time.sleep(INTERVAL_S)
            print(line, file=self.process.stdin, flush=True)

    def follow(self) -> None:
        """Counts the lines until the client exits or prints a wrong one."""
        assert self.process.stdout
        with suppress(BrokenPipeError):
            self.send("line=0")
            for text in self.process.stdout:
                if found := re.search(r"line=(\w+)", text):
                    if found[1] != str(self.lines):
                        self.output.append(f"expected line {self.lines}, received {text}")
                        break
                    self.lines += 1
                    # The command K makes openssl update its key and request the same from the server.
                    self.send("K" if self.name == "openssl" and self.lines % 10 == 0 else f"line={self.lines}")
                elif text.startswith("KEYUPDATE"):
                    self.send(f"line={self.lines}")
                else:
                    self.output.append(text)
        self.has_failed = True

    def stop(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

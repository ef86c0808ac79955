"""The servers that run inside tls-drill: a backend for the web clients, and a relay that delays handshakes."""

import itertools
import socket
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from clients import INTERVAL_S

# A browser silently repeats a failed request, but it cannot resume a response. The page therefore reads one response.
PAGE = b"""<!doctype html><link rel="icon" href="data:,"><script type="module">
try {
    const reader = (await fetch("/lines")).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await reader.read()).done; ) {
        const lines = (rest + chunk.value).split("\\n");
        rest = lines.pop();
        lines.forEach(line => console.log(line));
    }
} finally {
    console.log("line=none");
}
</script>"""


class Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with suppress(OSError):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\nCache-Control: no-store\r\n\r\n")
            if self.path != "/lines":
                self.wfile.write(PAGE)
                return
            for number in itertools.count():
                self.wfile.write(f"line={number}\n".encode())
                time.sleep(INTERVAL_S)

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()


def serve_pages() -> None:
    threading.Thread(target=ThreadingHTTPServer(("10.77.0.10", 8000), Pages).serve_forever, daemon=True).start()


class DelayingRelay:
    """A TCP relay on the loopback interface that holds back its clients' second flights until `release` is set."""

    def __init__(self, target: tuple[str, int], release: threading.Event) -> None:
        self.target, self.release = target, release
        self.is_holding = False
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError), self.listener:
            while True:
                client, server = self.listener.accept()[0], socket.create_connection(self.target)
                has_responded = threading.Event()
                threading.Thread(target=self.upstream, args=(client, server, has_responded), daemon=True).start()
                threading.Thread(target=self.downstream, args=(client, server, has_responded), daemon=True).start()

    def upstream(self, client: socket.socket, server: socket.socket, has_responded: threading.Event) -> None:
        with suppress(OSError):
            while data := client.recv(65536):
                if has_responded.is_set():
                    self.is_holding = True
                    self.release.wait()
                server.sendall(data)
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)

    def downstream(self, client: socket.socket, server: socket.socket, has_responded: threading.Event) -> None:
        with suppress(OSError):
            while data := server.recv(65536):
                has_responded.set()
                client.sendall(data)
        with suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)

    def stop(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)

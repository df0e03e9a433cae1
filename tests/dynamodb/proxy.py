"""Proxies on loopback that inject faults between a client and a node."""

import select
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

from launcher import TIMEOUT_S, Node

# Sends a request body to a node, and returns the status and the body of the response.
Forward = Callable[[Node, bytes], tuple[int, bytes]]
# Handles a request body. Returning None closes the connection without a response.
Fault = Callable[[bytes, Forward], tuple[int, bytes] | None]


@contextmanager
def serve(handler: type[BaseRequestHandler]) -> Iterator[str]:
    with ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, args=[0.02]).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@contextmanager
def relay(node: Node, observe: Callable[[bytes], None]) -> Iterator[str]:
    """Yields an address for gRPC clients. `observe` gets the bytes before they are forwarded."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            upstream = socket.create_connection((node.host, int(node.port)))
            # A client that exits may reset its connection.
            with upstream, suppress(ConnectionError):
                peers = {self.request: upstream, upstream: self.request}
                while data := (source := select.select(peers, [], [])[0][0]).recv(1 << 16):
                    observe(data)
                    peers[source].sendall(data)

    with serve(Handler) as address:
        yield address


@contextmanager
def proxy(fault: Fault) -> Iterator[str]:
    """Yields the URL of an HTTP proxy."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self, node: Node, body: bytes) -> tuple[int, bytes]:
            del self.headers["Content-Length"]
            with closing(HTTPConnection(node.dynamodb_address, timeout=TIMEOUT_S)) as upstream:
                upstream.request("POST", self.path, body, dict(self.headers))
                response = upstream.getresponse()
                return response.status, response.read()

        def do_POST(self) -> None:
            request = self.rfile.read(int(self.headers["Content-Length"]))
            if response := fault(request, self.forward):
                self.send_response_only(response[0])
                self.end_headers()
                self.wfile.write(response[1])

    with serve(Handler) as address:
        yield f"http://{address}"


def lose_responses(*nodes: Node) -> Fault:
    """Drops every second successful response, starting with the first. The nodes take turns."""
    success_count = 0

    def fault(request: bytes, forward: Forward) -> tuple[int, bytes] | None:
        nonlocal success_count
        status, body = forward(nodes[success_count % len(nodes)], request)
        success_count += status == 200
        return None if status == 200 and success_count % 2 == 1 else (status, body)

    return fault

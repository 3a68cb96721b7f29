"""An instance of a service that registers itself before it listens, and responds with its port.

Arguments: the service's name, and the port. The environment names the agent.
"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from coordd.client import Service, connect


class Handler(BaseHTTPRequestHandler):
    """Responds with the server's port, and in `Client-Port` with the connection's other port."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1  # one write for each response, so that a kill can't cut a response

    def do_GET(self) -> None:
        body = str(self.connection.getsockname()[1]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Client-Port", str(self.client_address[1]))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        pass


if __name__ == "__main__":
    name, port = sys.argv[1], int(sys.argv[2])
    # `services restart` waits for the first renewal, so the TTL can't be much longer.
    with connect(timeout=60) as client, Service(client, name, port=port, http="/health", ttl=30):
        ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()

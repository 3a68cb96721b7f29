"""The recordings of a real Consul 1.8.7 that the import's tests read, and a server that replays them."""

import json
import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

TEAM = Path(__file__).parents[3] / "compat" / "consul_fixtures"
KEY = "C?SDg=U^5YgHYO2yyVD=iE2WI3uY^?>fIOxeE+0x"
SERVER = f"10.0.0.1:8311@{KEY}"
SNAPSHOT = TEAM / "state.snap"
RECORDED = json.loads((TEAM / "responses.json").read_bytes())
"""The status and body that Consul 1.8.7 sent for each path, in several situations."""
WITHOUT_ACL, WITH_ACL = RECORDED["without ACLs"], RECORDED["management token"]


@contextmanager
def consul(responses: Mapping[str, Any], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Replay these responses, and yield the address."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            status, body = responses[self.path.removeprefix("/v1/")]
            content = (json.dumps(body) if status == 200 else body).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_: Any) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()

"""An HTTP/1.1 client for virtual sockets, with one connection for each request."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import httptools

from tests.correctness.sim.agents.sockets import Listener


@dataclass
class Response:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    """By lowercase name."""
    body: bytes = b""

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers["x-consul-index"])


class _Parser:
    def __init__(self) -> None:
        self.response = Response()
        self.is_complete = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self.response.headers[name.decode().lower()] = value.decode("latin-1")

    def on_body(self, body: bytes) -> None:
        self.response.body += body

    def on_message_complete(self) -> None:
        self.is_complete = True


async def request(
    listener: Listener, method: str, target: str, body: bytes, headers: Mapping[str, str], source: str
) -> Response:
    """Send a request from the address `source`. Raises: ConnectionError."""
    fields = {"Host": "localhost", "Content-Length": len(body), **headers}
    head = f"{method} {target} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    reader, stream = listener.connect(source)
    try:
        stream.write(f"{head}\r\n".encode() + body)
        parsed = _Parser()
        parser = httptools.HttpResponseParser(parsed)
        while not parsed.is_complete:
            if not (data := await reader.read(1 << 20)):
                raise ConnectionResetError
            parser.feed_data(data)
        parsed.response.status = parser.get_status_code()
        return parsed.response
    finally:
        stream.close()

"""Find a `coordctl dev` at the default HTTP address, on a host that has no agent of its own.

Consul, a production agent or a tunnel to one may listen there too. So the probe carries no token, and
nothing else is sent unless the response has the header that only the agent of `coordctl dev` sets.
"""

import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from urllib.parse import urlsplit

from coordd.client.connections.http_base import DEV_HEADER
from coordd_cli.core.layout import AGENT
from coordd_cli.core.settings import Resolved, default_agent_socket

TIMEOUT_S = 2.0
_MAX_BYTES = 4096


class Listener(Enum):
    NONE = auto()
    DEV = auto()
    OTHER = auto()


def is_unconfigured(resolved: Resolved, environ: Mapping[str, str]) -> bool:
    """Return whether nothing on this host suggests another cluster. A token in a settings file does."""
    settings = resolved.settings
    if settings.agent or settings.http or settings.servers:
        return False
    if resolved.is_from_file("token") or resolved.is_from_file("token_file"):
        return False
    return not (_may_exist(default_agent_socket(environ)) or _may_exist(AGENT.config))


def _may_exist(path: Path) -> bool:
    try:
        path.lstat()
    except OSError as error:  # only root may enter the directory of a production agent
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def probe(address: str) -> Listener:
    """Return what listens at an HTTP address. A plain socket uses no proxy, and follows no redirect."""
    url, deadline = urlsplit(address), time.monotonic() + TIMEOUT_S
    try:
        connection = socket.create_connection((url.hostname, url.port or 80), TIMEOUT_S)
    except OSError:
        return Listener.NONE
    response = b""
    with connection, suppress(OSError):
        connection.sendall(
            f"HEAD /v1/coordd/ready HTTP/1.1\r\nHost: {url.netloc}\r\nConnection: close\r\n\r\n".encode()
        )
        while b"\r\n\r\n" not in response and len(response) < _MAX_BYTES and (left := deadline - time.monotonic()) > 0:
            connection.settimeout(left)
            if not (data := connection.recv(_MAX_BYTES - len(response))):
                break
            response += data
    headers = response.partition(b"\r\n\r\n")[0].lower().split(b"\r\n")[1:]
    return Listener.DEV if f"{DEV_HEADER}: 1".lower().encode() in headers else Listener.OTHER

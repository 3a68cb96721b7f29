"""Replaces name resolution in a test's processes with a hosts file that may change while they run."""

import socket
from pathlib import Path
from typing import Any


def use(file: str) -> None:
    """Make this process resolve only the names in `file`."""

    def look_up(host: str, port: int, *_: object, **__: object) -> list[Any]:
        for line in Path(file).read_text().splitlines():
            address, name = line.split()
            if name == host:
                return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port))]
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    socket.getaddrinfo = look_up

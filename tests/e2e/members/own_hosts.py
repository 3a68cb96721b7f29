"""Names for the processes of a test, in place of the machine's: a file like /etc/hosts, which may change while they run."""

import socket
from pathlib import Path
from typing import Any


def use(file: str) -> None:
    """To be called in the process that is to know these names, and no others."""

    def look_up(host: str, port: int, *_: object, **__: object) -> list[Any]:
        for line in Path(file).read_text().splitlines():
            address, name = line.split()
            if name == host:
                return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port))]
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    socket.getaddrinfo = look_up  # type: ignore[assignment]

"""Runs nginx with the configurations of the manual."""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.ports import own_ports
from tests.support.waiting import wait_for

_DOCS = Path(__file__).parents[2] / "docs" / "web-ui.md"


@contextmanager
def proxy(directory: Path, agent_url: str) -> Iterator[str]:
    """Run nginx with its files in `directory`, and yield the URL below which it serves the agent."""
    snippet = re.search(r"```nginx\n(.*?)```", _DOCS.read_text(encoding="utf-8"), re.DOTALL)
    assert snippet is not None
    location = snippet[1].replace("127.0.0.1:8500", urlsplit(agent_url).netloc)
    with serving(directory, location) as url:
        yield f"{url}/coordd"


def command(directory: Path) -> list[str]:
    """Return the command for the nginx whose files are in `directory`."""
    return ["nginx", "-e", str(directory / "log"), "-c", str(directory / "nginx.conf")]


@contextmanager
def serving(directory: Path, location: str, http: str = "") -> Iterator[str]:
    """Run nginx with one server and further `http` directives, and yield its URL."""
    (port,) = own_ports(1)
    user = "user root;" if os.geteuid() == 0 else ""  # or else nginx gives `directory` to nobody
    paths = "".join(f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(
        f"daemon off; {user} pid {directory}/pid; events {{}}\n"
        f"http {{ access_log off; {paths} {http} server {{ listen 127.0.0.1:{port};\n{location}}} }}"
    )
    with subprocess.Popen(command(directory)) as nginx:
        try:
            wait_for(lambda: _is_listening(port) or nginx.poll() is not None, "nginx")
            assert nginx.poll() is None, (directory / "log").read_text()
            yield f"http://127.0.0.1:{port}"
        finally:
            nginx.terminate()


def _is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False

"""nginx in front of an agent, with the configuration from docs/web-ui.md."""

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
    (port,) = own_ports(1)
    location = snippet[1].replace("127.0.0.1:8500", urlsplit(agent_url).netloc)
    paths = "".join(f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; events {{}}\n"
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port};\n{location}}} }}"
    )
    with subprocess.Popen(["nginx", "-e", str(directory / "log"), "-c", str(directory / "nginx.conf")]) as nginx:
        try:
            wait_for(lambda: _is_listening(port), "nginx")
            yield f"http://127.0.0.1:{port}/coordd"
        finally:
            nginx.terminate()


def _is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False

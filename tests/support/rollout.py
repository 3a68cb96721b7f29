"""Sends requests to the service `web` through an nginx that never retries, and restarts it on several hosts at once."""

import http.client
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.support import nginx
from tests.support.launchers import python_command
from tests.support.waiting import TIMEOUT_S, wait_for

_UPSTREAM = """upstream web {
{% for instance in service("web") %}
  server {{ instance.address }}:{{ instance.port }} max_fails=0;
{% else %}
  server 127.0.0.1:65535 down;
{% endfor %}
}
"""
Invocation = tuple[Mapping[str, str], Sequence[str]]
"""The environment of coordctl on one host, and its arguments."""


def _status(url: str) -> int:
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_S)) as connection:
        try:
            connection.request("GET", "/")
            return connection.getresponse().status
        except OSError, http.client.HTTPException:
            return 0


def _start(stack: ExitStack, environment: Mapping[str, str], arguments: Sequence[str]) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen(python_command("coordctl", list(arguments)), env=environment))
    stack.callback(process.terminate)
    return process


@contextmanager
def under_load(
    directory: Path, proxy_host: Mapping[str, str], instances: int
) -> Iterator[tuple[Counter[int], Callable[[], int]]]:
    """Send requests once the proxy has this many instances. Yield the live counts of their statuses, where 0 is a
    failed connection, and a function that counts the proxy's instances."""
    template, rendered = directory / "upstreams.j2", directory / "upstreams.conf"
    template.write_text(_UPSTREAM)
    statuses: Counter[int] = Counter()
    stop = threading.Event()

    def load() -> None:
        while not stop.wait(0.02):
            statuses[_status(url)] += 1

    def count_instances() -> int:
        return rendered.read_text().count("max_fails") if rendered.exists() else 0

    with ExitStack() as stack:
        reload = [*nginx.command(directory), "-s", "reload"]
        _start(stack, proxy_host, ["template", f"{template}:{rendered}", "--", *reload])
        wait_for(lambda: count_instances() == instances, "all instances", timeout_s=3 * TIMEOUT_S)
        location = "location / { proxy_pass http://web; proxy_next_upstream off; }"
        url = stack.enter_context(nginx.serving(directory, location, "include upstreams.conf;"))
        (thread := threading.Thread(target=load)).start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield statuses, count_instances


def statuses_during(directory: Path, proxy_host: Mapping[str, str], restarts: Sequence[Invocation]) -> Counter[int]:
    """Run the commands at once, and count the statuses of the requests meanwhile. 0 is a failed connection."""
    with under_load(directory, proxy_host, len(restarts)) as (statuses, count_instances), ExitStack() as stack:
        processes = [_start(stack, *restart) for restart in restarts]
        assert [process.wait(20 * TIMEOUT_S) for process in processes] == [0] * len(restarts)
        wait_for(lambda: count_instances() == len(restarts), "all instances again")
        sent = statuses.total()
        wait_for(lambda: statuses.total() > sent + 30, "requests to the last instance")
    return statuses

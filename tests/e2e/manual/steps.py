"""Steps that several of the manual's procedures have in common."""

import json
import re
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import ServerHost
from tests.e2e.manual.pages import secret_in, snippet
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.support.writers import Writers, violations

_BUSY_MACHINE = re.compile("healthy voters|has not completed a handshake|is not responding|try again")
"""Refusals that change nothing, and that a stalled server or a new leader causes."""


def change_members(manual: ManualCluster, command: str) -> str:
    """Run a command that changes the membership, and return its output."""

    def attempt() -> str:
        result = manual.run(command)
        assert result.returncode == 0 or _BUSY_MACHINE.search(result.stdout), result
        return "" if result.returncode else result.stdout

    return wait_for(attempt, command)


def restart(manual: ManualCluster, server: ServerHost) -> None:
    manual.shell("export COORD_TOKEN_FILE=\n" + snippet("cluster.md", "Restart a server"), server)  # it needs none


def restart_empty(server: ServerHost) -> None:
    """Restart a server without its data directory, which also held its key pair."""
    server.kill()
    shutil.rmtree(server.data)
    server.start()


def logged_add_peer(server: ServerHost) -> str:
    """Return the `add-peer` command from the log of a server with an empty data directory."""
    pattern = rf"coordctl operator raft add-peer [^`\n]* --public-key '{re.escape(server.public_key)}'"
    return wait_for(lambda: re.findall(pattern, server.log), f"the command that adds {server.name}")[-1]


def add_standby(manual: ManualCluster, name: str) -> ServerHost:
    server = manual.new_server(name)
    server.start()
    change_members(manual, f"{logged_add_peer(server)} --standby")
    return server


def wait_for_voter(manual: ManualCluster, server: ServerHost) -> None:
    """After a stall, a leader waits a minute before it replaces a server."""
    wait_for(lambda: manual.is_voter(server), f"{server.name} to vote", timeout_s=3 * TIMEOUT_S)


def join_list(*servers: ServerHost) -> list[str]:
    return [f"{server.name}={server.host}" for server in servers]


@contextmanager
def losing_no_write(manual: ManualCluster) -> Iterator[None]:
    """Write with the restricted token during the block, and check that each acknowledged write took effect once."""
    writers = Writers(manual.seeds, each=1, prefix="report/writers/", pause=0.05)
    writers.start(manual.report_token.read_text().strip())
    try:
        writers.wait_for_progress(5)
        yield
        writers.wait_for_progress(5)
    finally:
        records = writers.finish()
    assert not violations(records, manual.read_all("report/writers/"))


def accessor_of(manual: ManualCluster, token_file: Path) -> str:
    headers = {"X-Consul-Token": token_file.read_text().strip()}
    request = urllib.request.Request(f"{manual.agents[0].http}/v1/acl/token/self", headers=headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return str(json.load(response)["AccessorID"])


def create_admin_token(manual: ManualCluster) -> None:
    """Create `~/admin.token`, with which the guides use the HTTP and etcd APIs on h1."""
    section = "access.md", "A management token on an agent's host"
    manual.placeholders["SECRET OF THE ADMIN TOKEN"] = secret_in(manual.shell(snippet(*section)))
    manual.shell(snippet(*section, "admin.token"), manual.agents[0])

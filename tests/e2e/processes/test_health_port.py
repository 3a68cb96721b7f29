"""Tests the liveness and readiness probes of a real server."""

import urllib.error
import urllib.request
from pathlib import Path

from coordd.messages.client import BootstrapRequest
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


def test_server_is_ready_only_after_bootstrap(tmp_path: Path) -> None:
    (port,) = own_ports(1)

    def status(path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=TIMEOUT_S) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    with ServerCluster(tmp_path, count=1, extra=f'health_address = "127.0.0.1:{port}"\n') as cluster:
        cluster.start()
        wait_for(lambda: status("alive") == 200, "the server to answer")
        assert status("ready") == 503
        with cluster.client() as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        wait_for(lambda: status("ready") == 200, "the server to be ready")

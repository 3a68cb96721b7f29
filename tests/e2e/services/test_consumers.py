"""The manual's examples for nginx and Prometheus, with no instance, one and many.

tests/unit/agent/dns/test_programs.py has the programs that use DNS.
"""

import shlex
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
import yaml

from coordd.client import HttpClient, Service
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support import nginx
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.extended


@pytest.fixture
def token(manual: ManualCluster) -> Path:
    """Drain the only instance of `web`, and return the file of a token for that service."""
    manual.shell("coordctl acl token create --service-identity web --out web.token")
    manual.shell("coordctl --token-file web.token services maintenance on web", manual.agents[0])
    with manual.client() as client:
        wait_for(lambda: not client.instances("web"), "the maintenance")
    return manual.directory / "web.token"


def check_scaling(manual: ManualCluster, token: Path, ports: list[int], used: Callable[[], set[int]]) -> None:
    """Register instances at none, one and all of the ports, and wait until the program uses exactly those."""

    def is_current() -> bool:
        with suppress(httpx.HTTPError):
            return used() == set(registered)
        return False

    with HttpClient(manual.agents[0].http, token_file=token, timeout=TIMEOUT_S) as client:
        for registered in ([], ports[:1], ports, []):
            with ExitStack() as stack:
                for port in registered:
                    stack.enter_context(Service(client, "web", address="127.0.0.1", port=port, tags=["metrics"]))
                wait_for(is_current, f"{len(registered)} instances")


@pytest.mark.needs("nginx")
def test_nginx_starts_and_reloads_with_every_rendering(manual: ManualCluster, token: Path, tmp_path: Path) -> None:
    (tmp_path / "upstreams.j2").write_text(snippet("watches.md", "Templates", "upstream web"))
    line = snippet("watches.md", "Templates").replace("/etc/nginx/conf.d", str(tmp_path))
    command = shlex.split(line.replace("-- nginx", f"-- {shlex.join(nginx.command(tmp_path))}"))
    variables = {"COORD_SERVERS": "", "COORD_HTTP": manual.agents[0].http, "COORD_TOKEN_FILE": str(token)}
    ports = list(own_ports(5))
    backends = "".join(f"server {{ listen 127.0.0.1:{port}; return 200 {port}; }}" for port in ports)

    def used() -> set[int]:
        responses = [http.get(url) for _ in ports]
        return {int(response.text) for response in responses if response.status_code != 502}

    with ExitStack() as stack, httpx.Client(trust_env=False) as http:
        template = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=manual.environment | variables))
        stack.callback(template.terminate)
        wait_for((tmp_path / "upstreams.conf").exists, "the first rendering")
        location = "location / { proxy_pass http://web; }"
        url = stack.enter_context(nginx.serving(tmp_path, location, f"include upstreams.conf; {backends}"))
        check_scaling(manual, token, ports, used)


@pytest.mark.needs("prometheus")
def test_prometheus_discovers_every_instance(manual: ManualCluster, token: Path, tmp_path: Path) -> None:
    config = yaml.safe_load(manual.translate(snippet("monitoring.md", "Discover targets")))
    (discovery,) = config["scrape_configs"][0]["http_sd_configs"]
    authorization = snippet("monitoring.md", "Discover targets", "authorization:").replace("FILE", str(token))
    discovery |= {"refresh_interval": "1s", **yaml.safe_load(authorization)}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    port, *ports = own_ports(6)

    def used() -> set[int]:
        response = http.get(f"http://127.0.0.1:{port}/api/v1/targets").raise_for_status()
        labels = [target["labels"] for target in response.json()["data"]["activeTargets"]]
        assert all(each["job"] == "web" for each in labels)
        return {int(each["instance"].removeprefix("127.0.0.1:")) for each in labels}

    options = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{port}")
    with ExitStack() as stack, httpx.Client(trust_env=False) as http:
        stack.callback(stack.enter_context(subprocess.Popen(["prometheus", *options], cwd=tmp_path)).terminate)
        check_scaling(manual, token, ports, used)

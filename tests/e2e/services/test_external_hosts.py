"""An agent without recursors resolves an external database's host name with the name server of resolv.conf."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

pytestmark = pytest.mark.needs("root", "dnsmasq")
NAME_SERVER = "127.53.0.173"


@pytest.fixture
def name_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a dnsmasq that knows one name and has no upstream server, as the agents' only name server."""
    (tmp_path / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
    monkeypatch.setenv("RESOLV_CONF", str(tmp_path / "resolv.conf"))
    options = "--keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces"
    records = ["--local=/test/", "--host-record=pg.example.test,192.0.2.7,300"]
    with subprocess.Popen(["dnsmasq", *options.split(), f"--listen-address={NAME_SERVER}", *records]) as process:
        yield
        process.kill()


@pytest.mark.usefixtures("name_server")
def test_external_database_resolves_without_recursors(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1") as agent:

            def coordctl(line: str) -> str:
                return run_coordctl(cluster, *line.split(), agent=agent)

            def traced(service: str) -> tuple[bool, str]:
                (row,) = json.loads(coordctl(f"resolve {service} --trace -o json"))["instances"]
                return row["answered"], row["reason"]

            agent.start()
            coordctl("services register pg --address pg.example.test --port 5432")
            coordctl("services register typo --address gp.example.test --port 5432")
            wait_for(lambda: traced("pg")[0], "the database in DNS")
            assert "192.0.2.7" in coordctl("resolve pg")
            wait_for(lambda: "gp.example.test has no A record" in traced("typo")[1], "the reason in the trace")

"""Tests that use a fixture reach only its cluster, whatever the environment and coordctl's files name."""

import subprocess
import sys
from pathlib import Path

import pytest

from coordd.testing import Cluster
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.processes

PROJECT = """
import os, subprocess, sys, urllib.request
import pytest
from coordd.client import Client, Service, connect
from coordd.processes.children import program

OUTSIDE = dict(os.environ)

def put(key):
    with connect(timeout=60) as client:
        client.kv_put(key, "test")

@pytest.fixture(scope="session")
def application():
    put("session/setup")
    with connect(timeout=60) as client:
        yield client
    put("session/teardown")

@pytest.fixture
def earlier():
    put("earlier")
    yield
    put("earlier/teardown")

def test_wide_fixture_is_first_used_without_a_cluster(application):
    pass

def test_fixtures_that_are_set_up_first(application, earlier, coordd_server):
    application.kv_put("application", "test")
    with coordd_server.client(timeout=60) as client:
        assert client.kv_keys() == ("application", "earlier")

@pytest.mark.parametrize("fixture", ["coordd", "coordd_server", "coordd_cluster"])
def test_every_client(fixture, request):
    cluster = request.getfixturevalue(fixture)
    put("connect")
    with Client.from_environment(timeout=60) as client:
        client.kv_put("from_environment", "test")
    code = "from coordd.client import connect; connect(timeout=60).kv_put('child', 'test')"
    subprocess.run([sys.executable, "-c", code], check=True)
    subprocess.run([*program("coordctl"), "kv", "put", "coordctl", "test", "--timeout", "60"], check=True)
    with cluster.client(timeout=60) as client:
        assert client.kv_keys() == ("child", "connect", "coordctl", "from_environment")
    assert [name for name in OUTSIDE["MANAGED"].split() if os.environ.get(name) == OUTSIDE[name]] == []
    assert os.environ["COORD_OUTPUT"] == "json"

def test_service_and_consul_client(coordd):
    with connect(timeout=60) as client, Service(client, "web", port=80):
        assert os.environ["CONSUL_HTTP_ADDR"] in coordd.agents["local"].http
        with urllib.request.urlopen(f"http://{os.environ['CONSUL_HTTP_ADDR']}/v1/agent/services") as reply:
            assert b"web" in reply.read()

def test_agent_of_a_cluster_is_used_while_it_runs(coordd_server, monkeypatch):
    with coordd_server.agent() as agent:
        monkeypatch.setenv("COORD_HTTP", agent.http)
        with connect(timeout=60) as client, Service(client, "web", port=80):
            pass
    put("afterwards")

class TestWideFixtureThatSetsVariables:
    @pytest.fixture(scope="class", autouse=True)
    def staging(self):
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setenv("COORD_HTTP", "staging")
            monkeypatch.delenv("COORD_SERVERS")
            yield

    def test_with_a_cluster(self, coordd_server):
        put("own")

    def test_without_a_cluster(self):
        assert (os.environ["COORD_HTTP"], os.environ.get("COORD_SERVERS")) == ("staging", None)

def test_without_a_fixture_keeps_the_environment():
    assert {**os.environ, "PYTEST_CURRENT_TEST": ""} == {**OUTSIDE, "PYTEST_CURRENT_TEST": ""}
"""


@pytest.mark.parametrize("datacenter", ["", "east"])
def test_fixtures_do_not_reach_the_real_cluster(tmp_path: Path, datacenter: str) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["coordd.testing.fixtures"]\n')
    (tmp_path / "test_it.py").write_text(PROJECT)
    (tmp_path / "token").write_text("secret")
    with Cluster() as real, real.agent() as agent, real.client(timeout=TIMEOUT_S) as client:
        (real.directory / "coordd").mkdir()
        (real.directory / "coordd/coordctl.toml").write_text(f'http = "{agent.http}"\ndatacenter = "west"\n')
        managed = {
            "COORD_SERVERS": real.addresses[0],
            "COORD_AGENT": str(agent.socket),
            "COORD_DATA_DIR": str(real.servers[0].data),
            "COORD_DNS_ADDRESS": f"127.0.0.1:{agent.dns_port}",
            "COORD_DATACENTER": datacenter,
            **dict.fromkeys(("COORD_HTTP", "CONSUL_HTTP_ADDR", "ETCDCTL_ENDPOINTS"), agent.http),
            **dict.fromkeys(("COORD_TOKEN", "CONSUL_HTTP_TOKEN", "ETCDCTL_USER"), "secret"),
            **dict.fromkeys(("COORD_TOKEN_FILE", "COORD_HTTP_CA_FILE", "CONSUL_CACERT"), str(tmp_path / "token")),
        }
        environment = real.environment | managed | {"MANAGED": " ".join(managed), "COORD_OUTPUT": "json"}
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", tmp_path, tmp_path]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, cwd=tmp_path)
        assert client.kv_keys() == ()
    assert (done.returncode, "10 passed" in done.stdout) == (0, True), done.stdout

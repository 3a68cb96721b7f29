"""The first server that `coordctl import consul` configures, as a real process."""

import json
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client
from coordd.errors import DeniedError
from coordd.processes.children import clean_environment, write_toml
from coordd.testing.programs import LocalProgram
from tests.support import fork_server
from tests.support.launchers import python_launcher
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

SNAPSHOT = Path(__file__).parents[2] / "compat" / "consul_fixtures" / "state.snap"
CONSUL_TOKEN = "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10"


class Server(LocalProgram):
    command, role = "coordd", "server"


class Agent(LocalProgram):
    command, role = "coordd-agent", "agent"


def import_consul(directory: Path, *arguments: str, **variables: str) -> dict[str, list[dict[str, str]]]:
    words = ["import", "consul", *arguments, "--out", str(directory), "-o", "json"]
    variables |= {"CONSUL_HTTP_TOKEN": CONSUL_TOKEN, "COORD_TIMEOUT_S": str(TIMEOUT_S)}
    done = fork_server.run("coordctl", words, clean_environment(directory, **variables))
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@contextmanager
def running(program: LocalProgram, values: dict[str, Any]) -> Iterator[None]:
    write_toml(program.config, values | {"data_dir": program.data})
    program.start()
    try:
        program.wait_ready(TIMEOUT_S)
        yield
    finally:
        program.kill()


@contextmanager
def first_server(directory: Path, *, has_acl: bool = True, as_released: bool = False) -> Iterator[str]:
    """Start the server with the generated file, on free ports. Yield its address and key."""
    consul = directory / "consul.json"
    consul.write_text(json.dumps({"server": True, "node_name": "s1", "acl": {"enabled": has_acl}}))
    import_consul(directory, str(consul), "--address", "127.0.0.1")
    server = Server(directory, "s1", launcher=python_launcher(clean_environment(directory)))
    raft, client = own_ports(2)
    values = tomllib.loads(server.config.read_text().replace(":8310", f":{raft}").replace(":8311", f":{client}"))
    if as_released:
        del values["initial_acl"]
    with running(server, values | {"bootstrap_wait_ms": 0, "storage": {"reserve_mib": 0}}):
        yield f"127.0.0.1:{client}@{values['servers'][0]['public_key']}"


def assert_closed(address: str) -> None:
    with Client([address], timeout=TIMEOUT_S) as client, pytest.raises(DeniedError):
        client.kv_put("a", "1")


def assert_imported(address: str) -> None:
    with Client([address], token=CONSUL_TOKEN, timeout=TIMEOUT_S) as client:
        assert client.kv_get("app/b") is not None
    assert_closed(address)


def test_server_serves_without_an_import_of_the_state(tmp_path: Path) -> None:
    with first_server(tmp_path, has_acl=False) as address, Client([address], timeout=TIMEOUT_S) as client:
        client.kv_put("a", "1")
        assert client.kv_get("a") is not None


def test_state_is_imported_into_the_closed_cluster(tmp_path: Path) -> None:
    with first_server(tmp_path) as address:
        import_consul(tmp_path, "--from", str(SNAPSHOT), "--dry-run")
        assert_closed(address)
        report = import_consul(tmp_path, "--from", str(SNAPSHOT), COORD_TOKEN=CONSUL_TOKEN)
        assert [row["kind"] for row in report["refused"]] == ["sessions"]
        assert_imported(address)
        assert not any(row["new"] for row in import_consul(tmp_path, "--from", str(SNAPSHOT))["state"])
        (tmp_path / "management.token").write_text("revoked")
        import_consul(tmp_path, "--from", str(SNAPSHOT))
        (tmp_path / "management.token").unlink()
        import_consul(tmp_path, "--from", str(SNAPSHOT))


def test_state_is_imported_through_an_agent_that_started_first(tmp_path: Path) -> None:
    with first_server(tmp_path) as address, tempfile.TemporaryDirectory() as short:
        agent = Agent(tmp_path, "s1", shared=True, launcher=python_launcher(clean_environment(tmp_path)))
        socket, (dns,) = f"{short}/agent.sock", own_ports(1)
        (tmp_path / "agent.token").touch(0o600)
        (tmp_path / "agent.token").write_text(CONSUL_TOKEN)
        server, _, key = address.partition("@")
        values = {"node": "s1", "address": "127.0.0.1", "servers": [{"address": server, "public_key": key}]}
        listeners = {"local_socket": socket, "dns": {"address": f"127.0.0.1:{dns}"}}
        with running(agent, values | listeners | {"token_file": "agent.token"}):
            import_consul(tmp_path, "--from", str(SNAPSHOT), "--agent", socket)
        assert_imported(address)


def test_file_of_an_earlier_import_still_works(tmp_path: Path) -> None:
    with first_server(tmp_path, as_released=True) as address:
        import_consul(tmp_path, "--from", str(SNAPSHOT))
        assert_imported(address)

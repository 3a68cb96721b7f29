"""The first server that `coordctl import consul` configures, as a real process."""

import json
import shlex
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages.client import ServersRequest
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


def import_consul(directory: Path, *arguments: str) -> dict[str, list[dict[str, str]]]:
    words = ["import", "consul", *arguments, "--out", str(directory), "-o", "json"]
    environment = clean_environment(directory, CONSUL_HTTP_TOKEN=CONSUL_TOKEN, COORD_TIMEOUT_S=str(TIMEOUT_S))
    done = fork_server.run("coordctl", words, environment)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@contextmanager
def first_server(directory: Path, *, as_released: bool) -> Iterator[str]:
    """Start the server with the generated file, on free ports. Yield its address and key."""
    consul = directory / "consul.json"
    consul.write_text(json.dumps({"server": True, "node_name": "s1", "acl": {"enabled": True}}))
    import_consul(directory, str(consul), "--address", "127.0.0.1")
    server = Server(directory, "s1", launcher=python_launcher(clean_environment(directory)))
    raft, client = own_ports(2)
    values = tomllib.loads(server.config.read_text().replace(":8310", f":{raft}").replace(":8311", f":{client}"))
    if as_released:
        del values["auto_bootstrap"], values["initial_acl"]
        values |= {"bootstrap": True, "bootstrap_wait_ms": 0}
    write_toml(server.config, values | {"data_dir": server.data, "storage": {"reserve_mib": 0}})
    server.start()
    try:
        server.wait_ready(TIMEOUT_S)
        yield f"127.0.0.1:{client}@{values['servers'][0]['public_key']}"
    finally:
        server.kill()


def assert_imported(address: str) -> None:
    with Client([address], token=CONSUL_TOKEN, timeout=TIMEOUT_S) as client:
        assert client.kv_get("app/b") is not None
    with Client([address], timeout=TIMEOUT_S) as client, pytest.raises(DeniedError):
        client.kv_put("a", "1")


def test_import_of_the_state_bootstraps_the_cluster(tmp_path: Path) -> None:
    with first_server(tmp_path, as_released=False) as address:
        import_consul(tmp_path, "--from", str(SNAPSHOT), "--dry-run")
        with Client([address], timeout=TIMEOUT_S) as client:
            assert client.request(ServersRequest()).cluster_id == ""
        report = import_consul(tmp_path, "--from", str(SNAPSHOT))
        assert [row["kind"] for row in report["refused"]] == ["sessions"]
        assert_imported(address)
        assert not any(row["new"] for row in import_consul(tmp_path, "--from", str(SNAPSHOT))["state"])
        (tmp_path / "management.token").write_text("revoked")
        import_consul(tmp_path, "--from", str(SNAPSHOT))
        (tmp_path / "management.token").unlink()
        import_consul(tmp_path, "--from", str(SNAPSHOT))


def test_printed_command_bootstraps_a_closed_cluster_without_the_state(tmp_path: Path) -> None:
    with first_server(tmp_path, as_released=False) as address:
        steps = import_consul(tmp_path, str(tmp_path / "consul.json"), "--address", "127.0.0.1")["next"]
        (command,) = (step["command"] for step in steps if " bootstrap " in step["command"])
        words = shlex.split(command.replace("127.0.0.1:8311", address.partition("@")[0]))[1:]
        done = fork_server.run("coordctl", words, clean_environment(tmp_path, COORD_TIMEOUT_S=str(TIMEOUT_S)))
        assert done.returncode == 0, done.stderr
        with Client([address], timeout=TIMEOUT_S) as client, pytest.raises(DeniedError):
            client.kv_put("a", "1")


def test_file_of_an_earlier_import_still_works(tmp_path: Path) -> None:
    with first_server(tmp_path, as_released=True) as address:
        import_consul(tmp_path, "--from", str(SNAPSHOT))
        assert_imported(address)

"""How the import connects to Consul: its token, its certificates and its rate limit."""

import json
import socket
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.client.http_client import Tls
from coordd.errors import TransportError
from coordd_cli.consul.commands import consul_secret
from coordd_cli.consul.source_state import ConsulApi, connected
from tests.support.certificates import issue
from tests.unit.cli.consul.recorded import RECORDED, consul
from tests.unit.cli.small_cluster import coordctl

TOKEN, TOKEN_FILE = "CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE"
LIMITED = (429, "RPC rate limit exceeded")


class LimitedAtFirst(dict[str, Any]):
    """Responses, of which the first three have the status 429."""

    requests = 0

    def __getitem__(self, path: str) -> Any:
        self.requests += 1
        return LIMITED if self.requests <= 3 else super().__getitem__(path)


def test_rate_limited_request_is_retried() -> None:
    with consul(LimitedAtFirst(peerings=(200, ["a"]))) as address, connected(address, "", Tls()) as api:
        assert api.send("GET", "peerings") == (200, b'["a"]')


def test_lasting_rate_limit_is_reported() -> None:
    with (
        consul({"peerings": LIMITED}) as address,
        connected(address, "", Tls(), timeout_s=1) as api,
        pytest.raises(TransportError, match=r"rate limit.*/v1/peerings for 1 s.*limits\.rpc_rate") as raised,
    ):
        api.send("GET", "peerings")
    assert "is it Consul" not in str(raised.value)


def test_silent_consul_times_out() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        closing(ConsulApi(f"127.0.0.1:{silent.getsockname()[1]}", "", Tls(), timeout_s=0.05)) as api,
        pytest.raises(TransportError, match="timed out"),
    ):
        api.get("agent/self")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_certificate_error_names_the_variables(tmp_path: Path, version: ssl.TLSVersion) -> None:
    ca = issue(tmp_path / "ca.pem", None)
    own = issue(tmp_path / "own.pem", ca, "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own, own.with_suffix(".key"))
    context.load_verify_locations(ca)
    context.verify_mode, context.maximum_version = ssl.CERT_REQUIRED, version

    def leader(address: str, tls: Tls) -> Any:
        with connected(f"https://localhost:{address.partition(':')[2]}", "", tls) as api:
            return api.get("status/leader")

    with consul({"status/leader": (200, "a")}, tls=context) as address:
        with pytest.raises(TransportError, match=r"CONSUL_CACERT.*sudo"):
            leader(address, Tls())
        with pytest.raises(TransportError, match=r"CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY.*CONSUL_CACERT.*sudo"):
            leader(address, Tls(ca))
        assert leader(address, Tls(ca, cert_file=own, key_file=own.with_suffix(".key"))) == "a"
    with consul({}) as plain, pytest.raises(TransportError) as raised:
        leader(plain, Tls(ca))
    assert "sudo" not in str(raised.value)


def test_token_comes_from_the_option_then_the_variable_then_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("option", "file"):
        (tmp_path / name).write_text(f"{name}\n")
    monkeypatch.setenv(TOKEN, "")
    monkeypatch.setenv(TOKEN_FILE, "")
    assert consul_secret(None) == ""
    monkeypatch.setenv(TOKEN_FILE, str(tmp_path / "file"))
    assert consul_secret(None) == "file"
    monkeypatch.setenv(TOKEN, "variable")
    assert (consul_secret(None), consul_secret(tmp_path / "option")) == ("variable", "option")


@pytest.mark.processes
@pytest.mark.parametrize("permission", ["acl:read", "agent:read"])
@pytest.mark.parametrize("own", ["", "ours"])
def test_denial_by_consul_does_not_name_the_token_for_coordd(
    environment: dict[str, str], permission: str, own: str
) -> None:
    with consul(RECORDED[permission]) as address:
        arguments = ("import", "consul", "--from", address, "--dry-run", "-o", "json")
        error = json.loads(coordctl(*arguments, environment=environment | {"COORD_TOKEN": own}).stderr)
    assert (error["error"], error["exit"]) == ("denied", 4)
    assert error["text"].endswith("use a management token")

"""Migrates a Consul server and a client that have only HTTPS with client certificates, secrets in a runtime directory,
and behaviour that their files don't show. The tests are the steps of one story, so they run in order."""

import json
import re
import shlex
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.compat.clients.example_site import MANAGEMENT
from tests.e2e.systemd.consul_site import SYNC_S, start_consul
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import ROOT, installed_hosts
from tests.e2e.systemd.setup_guide import Hosts, result, run, run_interrupted, state_of, ticket_in
from tests.support.identity_provider import sign
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "dig", "ping"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]

PREPARE, AGENT = "coordctl setup cluster prod solo=10.0.0.1 --from-consul", "coordctl setup agent"
SWITCH, BACK = "coordctl setup switch", "coordctl setup switch --back"
AGENT_TOKEN, READER_TOKEN = "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a01", "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a02"
READ = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
RULES = {
    AGENT_TOKEN: 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }',
    READER_TOKEN: f'{READ} key_prefix "" {{ policy = "read" }}',
}
TLS = "/etc/consul.d/tls"
CA, CERT, KEY = f"{TLS}/consul-agent-ca.pem", f"{TLS}/dc1-client-consul-0.pem", f"{TLS}/dc1-client-consul-0-key.pem"
CERTIFICATES = f"cd {TLS}; consul tls ca create; consul tls cert create -client; cd /"
VARIABLES = f"export CONSUL_HTTP_ADDR=https://127.0.0.1:8501 CONSUL_CACERT={CA} CONSUL_CLIENT_CERT={CERT} CONSUL_CLIENT_KEY={KEY}"
OWNERS = f"chown -R consul:consul /etc/consul.d; chmod 640 {TLS}/*"
UNIT = """[Service]
RuntimeDirectory=consul
ExecStartPre=/bin/cp /etc/secret.json /run/consul/secret.json
Environment=DB_PASSWORD=secret
PrivateTmp=no
PrivateDevices=no
ProtectKernelTunables=no
NoNewPrivileges=no
"""
TWO_ADDRESSES = (
    '{{ GetPrivateInterfaces | include "type" "IPv4" | join "address" " " }} '
    '{{ GetAllInterfaces | include "flags" "loopback" | join "address" " " }}'
)
SCRIPTS = {
    "variable": 'test -n "$DB_PASSWORD" || exit 2',
    "sandbox": "test -e /tmp/ready || exit 2",
    "ping": "ping -c1 10.0.0.1",
    "works": "true",
    "broken": "exit 2",
}


def request(host: Container, path: str, body: object = None, *, token: str = MANAGEMENT[0][1], to: str = "") -> Any:
    """Send a request over HTTPS, and return the JSON of the response, or None after an error."""
    data = "" if body is None else f"-X PUT -d {shlex.quote(json.dumps(body))}"
    curl = f"curl -sf --cacert {CA} --cert {CERT} --key {KEY} -H 'X-Consul-Token: {token}' {data}"
    printed = host.shell(f"{curl} --connect-to ::{to}: 'https://127.0.0.1:8501/v1/{path}' || echo null")
    return json.loads(printed.strip() or "true")


def resolve(host: Container, name: str, at: str = "127.0.0.1") -> list[str]:
    return host.shell(f"dig +short +tries=1 -p 8600 @{at} {name}.service.consul || true").split()


def write_settings(host: Container, **more: object) -> None:
    settings = {
        "datacenter": "eu_west",
        "bind_addr": host.address,
        "disable_update_check": True,
        "ports": {"http": -1, "https": 8501, "grpc": -1},
        "verify_incoming_https": True,
        "ca_file": CA,
        "cert_file": CERT,
        "key_file": KEY,
        "enable_local_script_checks": True,
        **more,
    }
    (host.root / TLS[1:]).mkdir(parents=True)
    (host.root / "etc/consul.d/consul.json").write_text(json.dumps(settings))
    (host.root / "etc/systemd/system/consul.service.d").mkdir()
    (host.root / "etc/systemd/system/consul.service.d/site.conf").write_text(UNIT)


def register_with_a_login(host: Container) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    config = {"JWTValidationPubKeys": [public.decode()], "JWTSupportedAlgs": ["ES256"]}
    assert request(host, "acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": config})
    assert request(host, "acl/binding-rule", {"AuthMethod": "jobs", "BindType": "service", "BindName": "job"})
    bearer = sign({"sub": "job", "nbf": int(time.time()) - 60, "exp": int(time.time()) + 3600}, key, "ES256")
    login = "env -u CONSUL_HTTP_TOKEN consul login -method jobs -bearer-token-file ~/jwt -token-sink-file ~/login"
    secret = host.shell(f"printf {bearer} > ~/jwt; {login}; cat ~/login").strip()
    assert request(host, "agent/service/register", {"Name": "job", "Check": {"TTL": "1h"}}, token=secret)


@pytest.fixture(scope="module")
def hosts(programs: Path, consul_package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with installed_hosts(tmp_path_factory.mktemp("secure") / "hosts", programs, {"solo": 1, "h1": 21}) as hosts:
        solo, h1 = hosts.values()
        acl = {"enabled": True, "default_policy": "deny"}
        write_settings(solo, server=True, bootstrap=True, acl=acl | {"enable_token_persistence": True})
        services = [
            {"name": name, "token": MANAGEMENT[0][1], "check": {"args": ["sh", "-c", script], "interval": "1s"}}
            for name, script in SCRIPTS.items()
        ]
        write_settings(
            h1, acl=acl, retry_join=[solo.address], retry_interval="1s", client_addr=TWO_ADDRESSES, services=services
        )
        for host, tokens in ((solo, {"master": MANAGEMENT[0][1]}), (h1, {"agent": AGENT_TOKEN})):
            (host.root / "etc/secret.json").write_text(json.dumps({"acl": {"tokens": tokens}}))
            start_consul(host, consul_package, "/etc/consul.d -config-file=/run/consul/secret.json")
        solo.shell(CERTIFICATES)
        shutil.copytree(solo.root / TLS[1:], h1.root / TLS[1:], dirs_exist_ok=True)
        for host in (solo, h1):
            host.shell(f"{OWNERS}; {VARIABLES}; touch /tmp/ready; systemctl reset-failed; systemctl restart consul")
        for number, (secret, rules) in enumerate(RULES.items()):
            policy = wait_for(
                lambda n=number, r=rules: request(solo, "acl/policy", {"Name": f"p{n}", "Rules": r}), "ACLs"
            )
            assert request(solo, "acl/token", {"SecretID": secret, "Policies": [{"ID": policy["ID"]}]})
        solo.shell(f"consul acl set-agent-token agent {AGENT_TOKEN}; consul acl set-agent-token default {READER_TOKEN}")
        wait_for(lambda: request(h1, "acl/policies"), "h1's ACLs", timeout_s=SYNC_S)
        register_with_a_login(h1)
        h1.shell(f"consul acl set-agent-token default {READER_TOKEN}")
        for name in ("variable", "sandbox", "ping", "works"):
            wait_for(lambda name=name: resolve(h1, name), name, timeout_s=SYNC_S)
        yield hosts


def test_first_refusal_is_a_list_with_remedies(hosts: Hosts) -> None:
    solo, before = hosts["solo"], state_of(hosts["solo"])
    heading, *items = run(solo, PREPARE, "", 1).strip().splitlines()
    assert heading.endswith("nothing was changed:")
    assert all(item.startswith("  ") and "\\n" not in item for item in items)
    assert any(KEY in item and "`usermod -aG consul coordd`" in item for item in items)
    assert any("eu_west" in item and "--accept-loss names" in item for item in items)
    assert state_of(solo) == before


def test_accepted_loss_is_the_first_warning(hosts: Hosts) -> None:
    solo = hosts["solo"]
    for host in hosts.values():
        host.shell("usermod -aG consul coordd")
    assert "--accept-loss names" in run(solo, PREPARE, "", 1)
    printed = run(solo, f"{PREPARE} --accept-loss names")
    warnings = [line for line in printed.splitlines() if line.startswith("warning: ")]
    assert "eu_west would be renamed" in warnings[0]
    assert [name for name in ("enable_token_persistence", "ExecStartPre") if name not in "".join(warnings)] == []
    assert "ports.grpc" not in printed
    assert "ports.grpc" in "".join(result(solo, AGENT)["warnings"])


def test_default_token_in_memory_is_refused(hosts: Hosts) -> None:
    h1, ticket = (
        hosts["h1"],
        ticket_in(
            hosts["solo"].shell("env -u CONSUL_HTTP_ADDR -u CONSUL_HTTP_TOKEN coordctl setup ticket agent"), "agent"
        ),
    )
    before = state_of(h1)
    assert "--accept-loss default-token" in run(h1, AGENT, ticket, 1)
    assert state_of(h1) == before
    assert "only in its memory" in run(h1, f"{AGENT} --accept-loss default-token --skip-scripts", ticket)
    assert "only in its memory" in run(h1, f"{SWITCH} --dry-run")
    (h1.root / "etc/consul.d/token.json").write_text(json.dumps({"acl": {"tokens": {"default": READER_TOKEN}}}))


def test_scripts_that_pass_only_in_consul_are_named(hosts: Hosts) -> None:
    h1 = hosts["h1"]
    for command in (f"{AGENT} --skip-scripts", f"{AGENT} --dry-run", f"{SWITCH} --dry-run"):
        assert "service:variable" not in run(h1, command)
    printed = run(h1, AGENT)
    assert [name for name in SCRIPTS if f"\n  service:{name}: " in printed] == ["variable", "sandbox", "ping"], printed
    assert "must log in and register again after the switch:\n  job\n" in printed
    assert "only in its memory" not in printed
    manual = (ROOT / "docs/reference/consul-migration.md").read_text()
    for_ping = re.findall(r"`(\w+=[\w ]+)`", next(line for line in manual.splitlines() if "runs `ping`" in line))
    drop_in = h1.root / "etc/systemd/system/coordd-agent.service.d/override.conf"
    drop_in.write_text("\n".join(["[Service]", "Environment=DB_PASSWORD=secret", *for_ping, ""]))
    h1.shell("systemctl daemon-reload")
    assert re.findall(r"\n  service:(\w+): ", run(h1, AGENT)) == ["sandbox"]


def test_switch_needs_no_file_that_vanishes_with_consul(hosts: Hosts) -> None:
    solo, h1 = hosts.values()
    (solo.root / "etc/consul.d/late.json").write_text(
        json.dumps({"service": {"name": "late", "token": MANAGEMENT[0][1]}})
    )
    assert [step for step in run_interrupted(solo, "setup import --drop-auth-methods") if "KILL" in step]
    printed = run(h1, SWITCH)
    run(solo, SWITCH)
    for host in (solo, h1):
        host.shell("test ! -e /run/consul")
    assert "Nothing reads /etc/consul.d, /run/consul/secret.json any more" in printed
    assert f"\n  {KEY}\n" in printed
    assert "no longer are: sandbox\n" in printed
    wait_for(lambda: resolve(h1, "late") == [solo.address], "a service that was added after the preparation")
    for address in ("127.0.0.1", h1.address):
        assert resolve(h1, "variable", address) == [h1.address]
        assert request(h1, "catalog/service/works", token="", to=address)
    assert resolve(solo, "works") == [h1.address], "the persisted default token is kept"


def test_reload_says_where_service_files_belong(hosts: Hosts) -> None:
    h1 = hosts["h1"]
    reload = "env -u CONSUL_HTTP_ADDR coordctl reload"
    h1.shell(reload)
    (h1.root / "etc/consul.d/later.json").write_text("{}")
    assert "/etc/coordd/services.d" in h1.shell(reload, 1)
    h1.shell(f"touch /etc/coordd/consul-paths; {reload}")


def test_agent_starts_after_the_certificates_got_their_owner_back(hosts: Hosts) -> None:
    hosts["h1"].shell(f"{OWNERS}; systemctl restart coordd-agent")
    assert request(hosts["h1"], "catalog/service/works")


def test_client_that_went_back_alone_is_switched_again(hosts: Hosts) -> None:
    h1 = hosts["h1"]
    hosts["solo"].shell("systemctl stop coordd")  # a client goes back only while coordd has no quorum
    assert result(h1, BACK)["abandoned"]
    hosts["solo"].shell("systemctl start coordd")
    wait_for(lambda: request(hosts["solo"], "catalog/service/works?consistent"), "a leader")
    assert result(h1, SWITCH)["finished"]
    assert resolve(h1, "works") == [h1.address]


def test_going_back_needs_no_file_that_has_vanished(hosts: Hosts) -> None:
    solo, h1 = hosts.values()
    metadata = solo.root / "var/lib/consul/server_metadata.json"  # as Consul 1.15.3 and later write it
    metadata.write_text(json.dumps({"last_seen_unix": int(time.time()) - 8 * 86_400}))
    assert "server_rejoin_age_max" in run(solo, BACK, "", 1)
    metadata.unlink()
    for host in (solo, h1):
        assert result(host, BACK)["abandoned"]
    wait_for(lambda: resolve(h1, "sandbox") == [h1.address], "Consul's answer", timeout_s=SYNC_S)

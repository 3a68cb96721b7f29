"""An option that an update omits keeps its field, or coordctl refuses the update, or reports how to undo the loss."""

import json
import re
import shlex
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import Request, urlopen

import pytest

from coordd.client import Client, HttpClient
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.deletions import fill
from tests.support.waiting import wait_for
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.xdist_group("cli-updates")


@dataclass
class Site:
    cli: Cli
    """Names the agent and the token only in options, so a printed command must repeat them."""
    client: Client
    directory: Path
    agent: AgentProcess

    def run(self, line: str, status: int = 0) -> str:
        """Return standard error."""
        done = self.cli.run(*shlex.split(line.replace("DIR", str(self.directory))))
        assert done.returncode == status, done.stderr
        return done.stderr

    def state(self, line: str) -> object:
        def stable(row: dict[str, Any]) -> dict[str, Any]:
            if row.get("text") == "":  # a join saves only the rules of its policy
                row["text"] = row["rules"]
            volatile = "index|version|revision|compacted|begins|since|events|^bytes"
            return {key: value for key, value in row.items() if not re.search(volatile, key)}

        return json.loads(self.cli.stdout(*line.split(), "-o", "json"), object_hook=stable)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("updates")
    with (
        ServerCluster(directory / "a", count=1) as cluster,
        ServerCluster(directory / "b", count=1, extra='cluster_name = "far"') as remote,
        AgentProcess(cluster, "h") as agent,
    ):
        cluster.bootstrap()
        remote.bootstrap()
        agent.start()
        run_coordctl(remote, "datacenter", "invite", "--out", directory / "invitation")
        run_coordctl(cluster, "acl", "default", "allow")
        run_coordctl(cluster, "acl", "bootstrap", "--out", root := directory / "root")
        unconnected = {"COORD_SERVERS": "", "COORD_AGENT": str(directory / "none"), "COORD_TIMEOUT_S": "60"}
        cli = Cli({**cluster.environment, **unconnected}, ["--agent", str(agent.socket), "--token-file", str(root)])
        with Client(agent=f"ipc://{agent.socket}", token=root.read_text().strip(), timeout=60) as client:
            for name in "ab":
                client.write(AclSetPolicy(f"policy-{name}", name, "{}"))
                client.write(AclSetRole(f"role-{name}", name))
            client.write(AclSetToken("t", b"t" * 32))
            cli("datacenter", "join", str(directory / "invitation"))
            # A server lists a datacenter from its next tick on, and a repeated join relies on that list.
            wait_for(lambda: json.loads(run_coordctl(remote, "-o", "json", "datacenter", "list")), "far to list it")
            yield Site(cli, client, directory, agent)


class Update(NamedTuple):
    before: str
    update: str
    show: str
    lost: str = ""
    """What the warning names. Without it, the update must change nothing and be silent."""


def repeated(command: str, omitted: str, show: str, lost: str = "") -> Update:
    return Update(f"{command} {omitted}", command, show, lost)


FULL = "--management --policy a --policy builtin/agent --role a --service-identity web --node-identity h"
SERVICE = "--tag x --tag 'y z' --meta k=v --weight-warning 0 --enable-tag-override --failover far"
UPDATES = [
    Update(f"acl token update t {FULL}", "acl token update t --description ''", "acl token list"),
    Update(f"acl token update t {FULL}", "acl token update t --role a --management", "acl token list"),
    repeated("acl token update anonymous --description d", "--add-policy a", "acl token list"),
    repeated("acl policy write p {}", "--description d", "acl policy list"),
    repeated("acl policy put q {}", "--description d", "acl policy list"),
    repeated("datacenter join DIR/invitation", "--prefix x/", "acl policy list", 'key_prefix "x/" = read'),
    repeated("datacenter join DIR/invitation --service web", "", "acl policy list"),
    repeated("kv put k v", "--flags 7", "kv get k", "its flags 7"),
    repeated("kv put k v --flags 7", "", "kv get k"),
    repeated("kv versions on v/", "--keep 3 --max-age 400d --max-mib 99", "kv versions list"),
    repeated("operator history on", "--keep 3h --keep-mib 99", "operator history"),
    Update("operator history on --keep 3h --keep-mib 99", "operator history off", "operator history", "its limits"),
    repeated(
        "services register web",
        SERVICE,
        "services list --local",
        "its tags, its meta, its weight_warning, its enable_tag_override, its failover",
    ),
    repeated(f"services register web --ttl 1h {SERVICE}", "", "services list --local"),
    repeated(
        "services register api --drop port",
        "--named-port a=1 --named-port b=2=default",
        "services list --local",
        "its ports",
    ),
    repeated("services register db --ttl 1h", "--check-notes n", "checks list --local", "its check's notes"),
    repeated("maint --enable", "--reason kernel", "maint"),
    repeated("services maintenance on", "--reason kernel", "maint"),
]


@pytest.mark.parametrize("row", UPDATES, ids=lambda row: row.update)
def test_update_keeps_a_field_or_prints_what_restores_it(site: Site, row: Update) -> None:
    site.run(row.before)
    before = site.state(row.show)
    notes = site.run(row.update)
    if row.lost:
        assert site.state(row.show) != before
        assert f" lost {row.lost}\n" in notes
        if command := re.search("run: coordctl (.*)", notes):
            Cli(site.cli.environment)(*shlex.split(command[1]))
        else:
            site.run(f"{row.update} {re.findall('repeat the command with: (.*)', notes)[0]}")
    else:
        assert " lost " not in notes
    assert site.state(row.show) == before


def test_registration_warns_if_a_named_port_replaces_the_port(site: Site) -> None:
    site.run("services register shop --port 80")
    notes = site.run("services register shop --named-port metrics=90")
    assert "lost its port 80" in notes
    assert "--named-port main=80=default" in notes
    for options in ("--named-port http=80 --named-port metrics=90", "--named-port http=81=default"):
        site.run("services register shop --port 80")
        assert " lost " not in site.run(f"services register shop {options}")


@pytest.mark.parametrize(
    ("part", "options"),
    [("checks", "--ttl 1h"), ("port", "--port 80"), ("port", "--named-port a=1"), ("address", "--address 10.0.0.9")],
)
def test_registration_drops_checks_port_and_address_only_if_it_says_so(site: Site, part: str, options: str) -> None:
    def state() -> object:
        return site.state("services list --local"), site.state("checks list --local")

    site.run(f"services register kept {options}")
    before = state()
    other = "port" if part == "checks" else "checks"
    for wrong in ("", f"--drop {other}"):
        assert f"--drop {part}" in site.run(f"services register kept --tag v2 {wrong}", 1)
    assert state() == before
    assert f"lost its {part}\n" not in site.run(f"services register kept --drop {part}")
    assert state() != before
    site.run("services register kept")


def test_registration_counts_only_the_checks_that_it_replaces(site: Site) -> None:
    site.run("services register counted --ttl 1h")
    site.run("services maintenance on counted")
    check = {"check": {"id": "extra", "name": "extra", "service_id": "counted", "ttl": "1h"}}
    (file := site.agent.services_dir / "extra.json").write_text(json.dumps(check))
    site.run("reload")
    site.run("services register counted --tcp 127.0.0.1:1 --interval 1h --check-id other")
    assert "extra" in str(site.state("checks list --local --service counted"))
    file.unlink()
    site.run("reload")
    site.run("services deregister counted")


def test_registration_counts_the_checks_of_a_file_whose_service_a_request_has_replaced(site: Site) -> None:
    service = {"service": {"name": "filed", "check": {"id": "inline", "ttl": "1h"}}}
    (file := site.agent.services_dir / "filed.json").write_text(json.dumps(service))
    site.run("reload")
    request = Request(f"{site.agent.http}/v1/agent/service/register", b'{"Name": "filed"}', method="PUT")
    urlopen(request, timeout=60).close()
    assert "its checks (inline)" in site.run("services register filed", 1)
    file.unlink()
    site.run("reload")
    site.run("services deregister filed")


def test_registration_works_if_the_list_of_local_services_exceeds_a_response(tmp_path: Path) -> None:
    meta = {f"k{number}": "x" * 500 for number in range(12)}
    with ServerCluster(tmp_path / "cluster", count=1) as cluster, AgentProcess(cluster, "h") as agent:
        cluster.bootstrap()
        for file in range(11):
            services = [{"name": f"s{file}-{number}", "meta": meta} for number in range(140)]
            (agent.services_dir / f"{file}.json").write_text(json.dumps({"services": services}))
        agent.start()
        run_coordctl(cluster, "services", "register", "web", agent=agent)


def test_registration_prints_what_restores_the_timing_of_its_check(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        register = f"services register timed --tcp 127.0.0.1:{listener.getsockname()[1]}"
        site.run(f"{register} --interval 90s --check-timeout 1500ms")
        notes = site.run(register)
        assert "lost its check's interval, its check's timeout" in notes
        (options,) = re.findall("repeat the command with: (.*)", notes)
        assert " lost " not in site.run(f"{register} {options}")
        assert options in site.run(register)
        site.run("services deregister timed")


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("token update t --remove-policy typo", 3, "has no policy 'typo'"),
        ("token update t --policy a --keep-policies", 2, "use --add-policy"),
        ("token update t --add-policy a --remove-policy a", 2, "both added and removed"),
        ("policy write q missing.hcl", 1, "@FILE"),
        ("policy put q missing.json", 1, "@FILE"),
        ("""policy write q 'key "app/*" { policy = "read" }'""", 1, 'write key_prefix "app/"'),
        ("""policy put q '{"key_prefix": {"*": "read"}}'""", 1, 'write key_prefix ""'),
        ("policy write q ''", 2, "write {}"),
    ],
)
def test_acl_mistake_is_explained(site: Site, line: str, status: int, message: str) -> None:
    assert message in site.run(f"acl {line}", status)


def test_writes_succeed_at_an_agent_with_a_rate_limit(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, count=1) as cluster, AgentProcess(cluster, "h") as agent:
        cluster.bootstrap()
        agent.configure(f'[http]\naddress = "{agent.http.removeprefix("http://")}"\nrequests_per_s = 2')
        agent.start()
        over_http = {"COORD_SERVERS": "", "COORD_HTTP": agent.http, "COORD_TOKEN": "any", "COORD_TIMEOUT_S": "60"}
        cli = Cli({**cluster.environment, **over_http})
        cli("txn", *(f"put many/{number} v" for number in range(64)))
        cli("txn", "put a v", "put b v", "put c v")
        cli("kv", "import", json.dumps([{"key": f"imported/{number}", "value": ""} for number in range(5)]))
        assert cli.stdout("kv", "list", "--keys").count("imported/") == 5


def test_prefix_deletion_succeeds_if_the_rate_limit_admits_its_writes(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, count=1) as cluster, AgentProcess(cluster, "h") as agent:
        cluster.bootstrap()
        agent.configure(f'[http]\naddress = "{agent.http.removeprefix("http://")}"\nrequests_per_s = 2')
        agent.start()
        with cluster.client() as direct, HttpClient(agent.http, token="any") as limited:
            for transaction in fill("old/", 600):
                direct.transact(transaction.steps)
            limited.kv_delete_prefix("old/")
            assert direct.kv_keys("old/") == ()

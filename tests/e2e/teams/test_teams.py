"""The teams `shop` (on h1) and `pay` (on h2) share the cluster of docs/install.md, by the commands of docs/teams.md.

Each runs a Python service and a job under a lock. `shop` is in the middle of an `apply` with OpenTofu, and `pay` runs
Vault. Each then tries everything on the other's keys, locks, sessions and services. The tests run in order.
"""

import base64
import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.compat.clients import opentofu, vault
from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.guide import NUMBERS
from tests.e2e.systemd.hosts import Container, chrooted
from tests.e2e.systemd.installed import installed_hosts
from tests.support.packages import conda_programs
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "curl"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]
PAGE = "teams.md"
SERVICE = """
import sys, time
from coordd.client import KvCache, Service, connect
team = sys.argv[1]
with connect() as client, KvCache(client, f"{team}/"), Service(client, f"{team}-api", port=8000):
    with client.lock(f"{team}/leader"):
        time.sleep(3600)
"""
TOFU = """
terraform {
  backend "consul" { %s }
}
resource "terraform_data" "slow" {
  provisioner "local-exec" { command = "touch started; while [ ! -e go ]; do sleep 0.1; done" }
}
"""
VAULT = 'storage "consul" {\n%s\n%s\n}' + vault.NODE % {"api": 8200, "cluster": 8201}
LOCKED_KEYS = {"shop": "shop/tofu/state/.lock", "pay": "pay/vault/core/lock"}


class Team(NamedTuple):
    name: str
    host: Container

    def http(self, method: str, path: str, document: object = None, port: int = 8500) -> tuple[int, Any]:
        """Send a request with the team's token to its own host, and return the status and the JSON body, if any."""
        header = "Authorization" if port == 2379 else "X-Consul-Token"
        body = "" if document is None else f"-d {shlex.quote(json.dumps(document))}"
        curl = f'curl -s -w "\\n%{{http_code}}" -X {method} -H "{header}: $(cat $COORD_TOKEN_FILE)" {body}'
        text, _, status = self.host.shell(f"{curl} '127.0.0.1:{port}/{path}' || true").strip().rpartition("\n")
        return int(status), json.loads(text) if text.startswith(("[", "{")) else text.strip()

    def start(self, command: str) -> None:
        self.host.shell(f"{command} &>> ~/programs.log < /dev/null &")


class Site(NamedTuple):
    alpha: Container
    shop: Team
    pay: Team

    def read(self, command: str) -> Any:
        return json.loads(self.alpha.shell(f"coordctl -o json {command}"))

    def sessions(self, team: Team) -> set[str]:
        """Return the sessions that hold the team's locks."""
        keys = (LOCKED_KEYS[team.name], f"{team.name}/leader/.lock", f"{team.name}/job/.lock")
        replies = (team.http("GET", f"v1/kv/{key}") for key in keys)
        return {pairs[0]["Session"] for status, pairs in replies if status == 200 and pairs[0].get("Session")}

    def state(self) -> object:
        keys = {pair["key"]: pair["value"] for pair in self.read("kv export") if "/vault/" not in pair["key"]}
        return keys, self.sessions(self.shop), self.sessions(self.pay), self.read("services list")


def setting(containing: str) -> str:
    return snippet(PAGE, "Run a team's programs", containing)


@pytest.fixture(scope="module")
def site(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    tofu = conda_programs("opentofu", *opentofu.PACKAGES) / "tofu"
    vault_program = conda_programs("vault", vault.PACKAGE) / "vault"
    with installed_hosts(tmp_path_factory.mktemp("teams") / "hosts", programs, NUMBERS | {"h2": 22}) as hosts:
        setup_guide.set_up(hosts)
        site = Site(hosts["alpha"], Team("shop", hosts["h1"]), Team("pay", hosts["h2"]))
        site.alpha.shell(f"cd\n{snippet(PAGE, 'Declare the teams')}")
        assign_hosts(site)
        for team in (site.shop, site.pay):
            start_programs(site, team)
        start_opentofu(site.shop, install(site.shop, tofu))
        start_vault(site.pay, install(site.pay, vault_program))
        wait_for(lambda: [len(site.sessions(team)) for team in (site.shop, site.pay)] == [3, 3], "all locks")
        wait_for(lambda: "pay-vault" in site.shop.http("GET", "v1/catalog/services")[1], "Vault's service")
        yield site


def assign_hosts(site: Site) -> None:
    section = PAGE, "Give each team its hosts"
    ticket = setup_guide.ticket_in(site.alpha.shell(snippet(*section)), "agent")
    setup_guide.run(site.pay.host, "coordctl setup agent", ticket)
    site.shop.host.shell("coordctl services deregister web")
    site.alpha.shell(snippet(*section, "--node h1"))


def start_programs(site: Site, team: Team) -> None:
    host, secret = team.host, site.alpha.shell(f"cat tokens/{team.name}-ci.token").strip()
    chrooted(host.root, "/opt/coordd/bin/pip install protobuf")
    host.shell("""sed -i '1i etcd.address = "127.0.0.1:2379"' /etc/coordd/agent.toml""")
    host.shell(f"systemctl restart coordd-agent; cd; install -m 600 /dev/stdin {team.name}-ci.token <<< {secret}")
    printed = host.shell(snippet(PAGE, "Run a team's programs").replace("shop", team.name))
    assert f"{team.name}-ci" in printed
    assert "done" in printed.split()
    team.start(f"/opt/coordd/bin/python -c {shlex.quote(SERVICE)} {team.name}")
    team.start(f"coordctl lock {team.name}/job -- sleep 3600")
    wait_for(lambda: host.address in host.shell(f"coordctl resolve {team.name}-api.service.coord || true"), "DNS")


def install(team: Team, program: Path) -> str:
    """Copy a program to the team's host, which can't see a checkout in /tmp, and return its name."""
    shutil.copy(program, team.host.root / "usr/local/bin")
    return program.name


def start_opentofu(team: Team, program: str) -> None:
    (team.host.root / "root/main.tf").write_text(TOFU % setting("tofu/state"))
    team.host.shell(f"export CONSUL_HTTP_TOKEN=$(cat $COORD_TOKEN_FILE); {program} init -no-color")
    team.start(f"({program} apply -no-color -auto-approve && touch applied)")
    wait_for((team.host.root / "root/started").exists, "the apply")


def start_vault(team: Team, program: str) -> None:
    (team.host.root / "root/vault.hcl").write_text(VAULT % (setting("pay/vault"), setting("pay-vault")))
    team.start(f"CONSUL_HTTP_TOKEN=$(cat $COORD_TOKEN_FILE) CHECKPOINT_DISABLE=1 {program} server -config=vault.hcl")
    wait_for(lambda: team.http("GET", "v1/sys/seal-status", port=8200)[0] == 200, "Vault")
    _, keys = team.http("PUT", "v1/sys/init", {"secret_shares": 1, "secret_threshold": 1}, 8200)
    team.http("PUT", "v1/sys/unseal", {"key": keys["keys"][0]}, 8200)
    wait_for(lambda: team.http("GET", "v1/sys/health", port=8200)[0] == 200, "Vault to become active")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def forbidden_commands(other: str, node: str, session: str) -> list[str]:
    return [
        f"kv get {other}/limit",
        f"kv put {other}/limit 0",
        f"kv delete {other}/limit",
        f"lock {other}/nightly -- true",
        f"lock release {other}/job --reason test",
        f"session destroy {session}",
        f"services register {other}-api --id false --port 1",
        f"maint --node {node} --enable",
        f"nodes deregister {node}",
        "acl export",
    ]


def forbidden_requests(other: str, node: str, session: str) -> list[tuple[str, str, object]]:
    service = {"ID": f"{other}-api", "Service": f"{other}-api"}
    return [
        ("GET", f"v1/kv/{other}/limit", None),
        ("PUT", f"v1/kv/{LOCKED_KEYS[other]}?release={session}", None),
        ("DELETE", "v1/kv/?recurse", None),
        ("PUT", f"v1/session/destroy/{session}", None),
        ("PUT", f"v1/session/renew/{session}", None),
        ("PUT", "v1/agent/service/register", {"Name": f"{other}-api"}),
        ("PUT", "v1/catalog/register", {"Node": node, "SkipNodeUpdate": True, "Service": service}),
        ("PUT", "v1/catalog/deregister", {"Node": node}),
        ("PUT", f"v1/agent/force-leave/{node}", None),
        ("PUT", "v1/txn", [{"KV": {"Verb": "delete", "Key": LOCKED_KEYS[other]}}]),
    ]


@pytest.mark.parametrize("name", ["shop", "pay"])
def test_team_reads_changes_announces_and_ends_nothing_of_the_other(site: Site, name: str) -> None:
    team, other = (site.shop, site.pay) if name == "shop" else (site.pay, site.shop)
    before, sessions = site.state(), site.sessions(other)
    for arguments in ((other.name, other.host.name, session) for session in sessions):
        for command in forbidden_commands(*arguments):
            team.host.shell(f"COORD_HTTP=http://127.0.0.1:8500 coordctl {command} < /dev/null", 4)
        for method, path, document in forbidden_requests(*arguments):
            status, body = team.http(method, path, document)
            assert status in (403, 409), (method, path, body)
            assert "denied" in str(body).lower(), (method, path, body)
    for call in ("range", "put", "deleterange"):
        assert team.http("POST", f"v3/kv/{call}", {"key": encoded(f"{other.name}/limit")}, 2379)[0] == 403
    assert team.http("POST", "v3/kv/range", {"key": encoded(f"{name}/limit")}, 2379)[0] == 200

    listed = team.host.shell("coordctl kv list; coordctl lock list; coordctl session list; coordctl timeline")
    listed += str([team.http("GET", f"v1/{path}") for path in ("session/list", f"session/node/{other.host.name}")])
    assert not [text for text in (f"{other.name}/", *sessions) if text in listed]
    assert all(session in listed for session in site.sessions(team))
    assert site.state() == before


def test_root_without_a_token_announces_only_its_own_teams_services(site: Site) -> None:
    for team, other in ((site.shop, site.pay), (site.pay, site.shop)):
        register = "env -u COORD_TOKEN_FILE -u CONSUL_HTTP_TOKEN coordctl services register --port 1"
        assert "denied" in team.host.shell(f"{register} {other.name}-false", 4)
        team.host.shell(f"{register} {team.name}-db")
        lookup = f"coordctl resolve {team.name}-db.service.coord || true"
        wait_for(lambda team=team, other=other, lookup=lookup: team.host.address in other.host.shell(lookup), "DNS")
    assert "-false" not in site.alpha.shell("coordctl services list")


def test_programs_have_kept_their_locks(site: Site) -> None:
    site.shop.host.shell("touch go")
    wait_for((site.shop.host.root / "root/applied").exists, "the end of the apply")
    assert site.pay.http("GET", "v1/sys/health", port=8200)[0] == 200
    for team in (site.shop, site.pay):
        assert not re.search("(?i)denied|lost", team.host.shell("cat programs.log"))


def test_second_sync_writes_nothing_and_the_timeline_names_the_authors(site: Site) -> None:
    before = site.read("timeline --limit 1000")
    assert site.read("acl sync access/ --prune --apply --secrets tokens/")["changes"] == []
    access_rows = [row for row in site.read("timeline --limit 1000") if row["kind"] in ("policy", "token")]
    assert access_rows == [row for row in before if row["kind"] in ("policy", "token")]
    assert {"team-shop", "team-pay-hosts", "pay-ci"} <= {row["name"] for row in access_rows}
    for session in site.sessions(site.shop):
        site.shop.host.shell(f"coordctl session destroy --force {session}")
    assert re.search(r"shop/job .* shop-ci", site.alpha.shell(snippet(PAGE, "See who changed what")))


def test_team_solves_its_own_problems(site: Site) -> None:
    section, host = (PAGE, "Solve a team's own problems"), site.pay.host
    assert "pay-vault" in host.shell(snippet(*section, "--team").replace("shop", "pay"))
    assert "64 MiB" in host.shell(snippet(*section, "quota list"))
    assert "no rule" in site.shop.host.shell(snippet(*section, "acl why"), 4)
    host.shell(snippet(*section, "lock release").replace("shop/nightly", "pay/job"))
    wait_for(lambda: "it hangs" in host.shell("cat programs.log"), "the job to stop")


def test_revert_in_ci_keeps_the_deployed_secret(site: Site) -> None:
    section, alpha = (PAGE, "Sync from CI"), site.alpha
    alpha.shell(f"cat > access/ci.toml <<'EOF'\n{snippet(*section)}EOF")
    alpha.shell("coordctl acl sync access/ --apply --secrets tokens/; mv tokens /srv/tokens")
    job = f"(set -e; export COORD_TOKEN_FILE=/srv/tokens/access-sync.token\n{snippet(*section, '--prune')})"
    for edit, status in (("s/token.shop-ci/token.shpo-ci/", 403), ("s/token.shpo-ci/token.shop-ci/", 200)):
        alpha.shell(f"sed -i {edit} access/teams.toml; {job}")
        wait_for(lambda status=status: site.shop.http("GET", "v1/kv/shop/limit")[0] == status, f"status {status}")

"""Runs the commands of docs/from-consul.md on systemd hosts, against three real Consul servers and three clients with
ACLs. The tests are the steps of one story, so they run in order."""

import json
import shlex
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from coordd_cli.setup.tickets import AgentTicket, decode
from tests.compat.clients.example_site import MANAGEMENT
from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import consul_site, consul_workload
from tests.e2e.systemd.consul_site import AGENT_TOKEN, BUSY, DRAINED, HEALTHY, PROGRAM_TOKEN, SYNC_S, get
from tests.e2e.systemd.guide import NUMBERS, SERVERS
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.e2e.systemd.setup_guide import console, result, run, state_of, ticket_in
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "dig"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]

PAGE = "from-consul.md"
CLUSTER, SERVER, AGENT, DRY_RUN = (line for _, line in console(PAGE, "Prepare"))
IMPORT, SWITCH, *_ = (line for _, line in console(PAGE, "Switch"))
BACK = snippet(PAGE, "Going back").strip()
OTHERS, CLIENTS, DOWN, NEW = SERVERS[1:], ("h1", "h2"), "h3", "h4"
MIGRATED = (*SERVERS, *CLIENTS, DOWN)
BACKUP_TOKEN, REVOKED_TOKEN = "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a03", "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a04"
SETTINGS = {
    **{name: {"limits": {"kv_max_value_size": 2**20, "txn_max_req_len": 2**20}} for name in SERVERS},
    "h2": {
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"agent": AGENT_TOKEN}},  # no default token
        "services": [
            {"name": "db", "tags": ["replica"], "enable_tag_override": True, "token": AGENT_TOKEN},
            {"name": "reports", "check": {"ttl": "25h"}, "token": AGENT_TOKEN},
        ],
    },
    DOWN: {"service": {"name": "cache", "port": 6379}},
}
DEPENDENT = "[Unit]\n{}=consul.service\nAfter=consul.service\n[Service]\nExecStart=sleep infinity\n"
NAMES = ("web", "api", "primary.db", "replica.db", "reports")
READS = """kv/app/limit kv/secret kv/app/?keys catalog/service/web catalog/service/db health/service/api?passing
    catalog/node/h2 acl/tokens acl/token/self operator/raft/configuration agent/self query/web/execute"""
WRITES = ("kv/app/probe", "kv/other", "session/create", "agent/check/pass/service:reports", "event/fire/deploy")


@dataclass
class Site:
    hosts: dict[str, Container]
    stack: ExitStack
    permissions: dict[str, Any] = field(default_factory=dict)
    index: int = 0
    """The index of the key app/limit in Consul."""

    @property
    def alpha(self) -> Container:
        return self.hosts["alpha"]

    def on(self, names: Iterable[str], command: str) -> list[str]:
        return [self.hosts[name].shell(command) for name in names]


def put(host: Container, path: str, body: object = "") -> str:
    data = shlex.quote(json.dumps(body))
    return host.shell(f'curl -s -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT -d {data} "127.0.0.1:8500/v1/{path}"')


def resolve(host: Container, name: str) -> list[str]:
    return sorted(host.shell(f"dig +short +tries=1 -p 8600 @127.0.0.1 {name}.service.consul || true").split())


def permissions(site: Site) -> dict[str, Any]:
    """Return which requests each caller may send, and what DNS answers, with and without a default token."""
    outcomes: dict[str, Any] = {}
    for host in (site.hosts[name] for name in CLIENTS):
        for token in ("", AGENT_TOKEN, PROGRAM_TOKEN, BACKUP_TOKEN):
            for method, path in (*(("GET", path) for path in READS.split()), *(("PUT", path) for path in WRITES)):
                curl = f"curl -sf -X {method} -H 'X-Consul-Token: {token}' '127.0.0.1:8500/v1/{path}' || echo null"
                body = json.loads(host.shell(curl).strip() or "true")
                is_allowed = bool(body["Nodes"] if body and "execute" in path else body)
                outcomes[f"{host.name} {token[-2:]} {method} {path}"] = is_allowed
        outcomes |= {f"{host.name} DNS {name}": resolve(host, name) for name in NAMES}
    return outcomes


def begin(host: Container, command: str, job: str = "job") -> None:
    host.shell(f"(umask 077; : > ~/{job}); {command} > ~/{job} 2>&1 < /dev/null & {job}=$!")


def finish(host: Container, job: str = "job", status: int = 0) -> str:
    return host.shell(f"wait ${job}; cat ~/{job}", status)


def wait_for_output(host: Container, text: str, job: str = "job") -> str:
    def printed() -> str:
        is_running = "running" in host.shell(f"kill -0 ${job} && echo running || true")
        output = host.shell(f"cat ~/{job}")
        assert is_running or text in output, output
        return output if text in output else ""

    return wait_for(printed, f"{text!r} on {host.name}", timeout_s=SYNC_S)


def add_servers(site: Site, command: str) -> str:
    """Run `setup cluster` and `setup server`, and return the output of the former."""
    begin(site.alpha, command)
    for_servers = ticket_in(wait_for_output(site.alpha, "coordd-server-"), "server")
    for name in OTHERS:
        run(site.hosts[name], SERVER, for_servers)
    return finish(site.alpha)


def prepare(site: Site) -> dict[str, str]:
    for_agents = ticket_in(add_servers(site, CLUSTER), "agent")
    return {name: run(site.hosts[name], AGENT, for_agents) for name in (*CLIENTS, DOWN)} | {"ticket": for_agents}


def boot(host: Container) -> None:
    """A container boots only into basic.target, so this starts the units that multi-user.target wants."""
    host.boot()
    host.wait()
    host.shell(f"export CONSUL_HTTP_TOKEN={MANAGEMENT[0][1]}")
    host.shell("systemctl start $(systemctl show -P Wants multi-user.target | grep -oE '(coordd|consul|wanting)[^ ]*')")


def states(host: Container) -> list[str]:
    return host.shell("systemctl show -P ActiveState consul coordd-agent").split()


def wait_for_consul(site: Site) -> None:
    for host in (host for name, host in site.hosts.items() if name != NEW):
        wait_for(lambda host=host: "global-management" in get(host, "acl/policies"), "Consul", timeout_s=SYNC_S)


def promote_db(site: Site) -> None:
    primary = {"Service": "db", "Tags": ["primary"], "EnableTagOverride": True}
    put(site.alpha, "catalog/register", {"Node": "h2", "SkipNodeUpdate": True, "Service": primary})


def stop_programs(site: Site, units: str = consul_workload.UNITS) -> None:
    site.on(BUSY, f"systemctl stop {units}")
    for session in json.loads(get(site.alpha, "session/list")):  # as the expiry would, after up to 30 s
        put(site.alpha, f"session/destroy/{session['ID']}")


@pytest.fixture(scope="module")
def site(programs: Path, consul_package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    numbers = NUMBERS | {"h2": 22, DOWN: 23, NEW: 24}
    with installed_hosts(tmp_path_factory.mktemp("site") / "hosts", programs, numbers) as hosts, ExitStack() as stack:
        with_consul = {name: host for name, host in hosts.items() if name != NEW}
        consul_site.start_consul_cluster(with_consul, consul_package, SETTINGS)
        site, alpha, h2 = Site(hosts, stack), hosts["alpha"], hosts["h2"]
        alpha.shell(
            """consul acl policy create -name backup -rules 'key_prefix "" { policy = "read" }'
            consul acl policy create -name public -rules 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'
            consul acl token update -id 00000000-0000-0000-0000-000000000002 -policy-name public
            consul kv put app/limit 10; consul kv put secret 1; consul kv put deleted 1
            head -c 900000 /dev/zero | consul kv put terraform/state -"""
        )
        for secret in (BACKUP_TOKEN, REVOKED_TOKEN):
            alpha.shell(
                f"consul acl token create -policy-name backup -secret {secret} -accessor {secret[:-4]}ac{secret[-2:]}"
            )
        query = json.dumps({"Name": "web", "Service": {"Service": "web"}})
        alpha.shell(f"""curl -sf -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -d '{query}' 127.0.0.1:8500/v1/query""")
        put(
            h2,
            "agent/service/register",
            {"Name": "api", "Port": 81, "Check": {"TCP": "127.0.0.1:8500", "Interval": "1s"}},
        )
        put(h2, "agent/check/pass/service:reports")
        for name, ids in (("h2", ("api", "db", "reports")), (DOWN, ("cache",)), (HEALTHY, ("web",))):
            for id_ in ids:
                wait_for(lambda id_=id_, name=name: hosts[name].address in resolve(alpha, id_), id_, timeout_s=SYNC_S)
        promote_db(site)
        (hosts["beta"].root / "etc/systemd/system/consul.service.d").mkdir()
        (hosts["beta"].root / "etc/systemd/system/consul.service.d/override.conf").write_text(
            "[Service]\nRestart=always\n"
        )
        for name, unit, setting in (("h1", "requiring", "Requires"), *((name, "wanting", "Wants") for name in OTHERS)):
            (hosts[name].root / f"etc/systemd/system/{unit}.service").write_text(DEPENDENT.format(setting))
            hosts[name].shell(f"systemctl add-wants multi-user.target {unit}; systemctl start {unit}")
        site.permissions = permissions(site)
        site.index = json.loads(get(alpha, "kv/app/limit"))[0]["ModifyIndex"]
        for name in BUSY:
            consul_workload.start_programs(hosts[name], PROGRAM_TOKEN)
        for name in (*SERVERS, *CLIENTS):
            stack.enter_context(consul_workload.querying_dns(hosts[name]))
        consul_site.wait_for_workload(hosts)
        yield site


def test_preparation_leaves_consul_serving(site: Site) -> None:
    printed = prepare(site)
    assert "requiring.service" in printed["h1"]
    for name in (*SERVERS, *CLIENTS):
        site.hosts[name].shell("systemctl start coordd-agent")
        assert states(site.hosts[name]) == ["active", "inactive"]
    assert "too early" in run(site.hosts[NEW], AGENT, printed["ticket"], 1)
    consul_site.wait_for_workload(site.hosts)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"enable_agent_tls_for_checks": True, "ca_file": "/var/lib/consul/node-id"}, "/var/lib/consul/node-id"),
        ({"acl": {"tokens": {"agent": PROGRAM_TOKEN}}}, "may not write the node h2"),
    ],
)
def test_host_is_refused_before_anything_stops(site: Site, settings: object, named: str) -> None:
    h2 = site.hosts["h2"]
    before = state_of(h2)
    (file := h2.root / "etc/consul.d/more.json").write_text(json.dumps(settings))
    try:
        assert named in run(h2, AGENT, "", 1)
    finally:
        file.unlink()
    assert state_of(h2) == before


def test_large_value_is_found_before_anything_stops(site: Site) -> None:
    assert "terraform/state (keys): its value is too large" in site.alpha.shell(DRY_RUN, 1)
    site.alpha.shell("consul kv delete terraform/state")
    assert result(site.alpha, DRY_RUN)["objects"]["prepared queries"] == 1
    assert not site.alpha.shell("coordctl kv list -o json").strip("[]\n")


def test_held_key_is_refused(site: Site) -> None:
    stop_programs(site, "contender")
    session = json.loads(put(site.alpha, "session/create", {"LockDelay": "0s"}))["ID"]
    put(site.alpha, f"kv/leader?acquire={session}")
    assert "a session on alpha holds leader" in site.alpha.shell(IMPORT, 1)
    put(site.alpha, f"session/destroy/{session}")


def test_forgotten_writer_is_named_and_the_servers_go_back(site: Site) -> None:
    begin(site.alpha, IMPORT)
    wait_for_output(site.alpha, "has yet to stop Consul on")
    written = len(consul_workload.acknowledged_keys(site.hosts["h1"]))
    late = wait_for(lambda: consul_workload.acknowledged_keys(site.hosts["h1"])[written:], "a later write")[0]
    for name in OTHERS:
        begin(site.hosts[name], SWITCH)
    printed = finish(site.alpha, status=1)
    assert "Consul has changed since the copy" in printed
    assert late in printed or "more" in printed.splitlines()[-2]
    for name in OTHERS:
        assert "--back" in finish(site.hosts[name], status=1)
        assert states(site.hosts[name]) == ["inactive", "inactive"]
        assert not result(site.hosts[name], BACK)["abandoned"]
    wait_for_consul(site)
    site.alpha.shell(f"consul kv delete deleted; consul acl token delete -id {REVOKED_TOKEN[:-4]}ac04")
    site.on(BUSY, "systemctl start contender")
    consul_site.wait_for_workload(site.hosts)


def test_switch_by_the_guide(site: Site) -> None:
    hosts, alpha = site.hosts, site.alpha
    for name in ("h1", "h2", "beta"):  # Consul's servers may have marked a node as failed meanwhile
        wait_for(lambda name=name: resolve(hosts[name], "web") == [hosts[HEALTHY].address], "web", timeout_s=SYNC_S)
    began = time.time()
    stop_programs(site)
    begin(alpha, IMPORT)
    wait_for_output(alpha, "has yet to stop Consul on")
    for name in OTHERS:
        begin(hosts[name], SWITCH)
    hosts[DOWN].close()
    assert "the migration is final" in finish(alpha)
    for name in CLIENTS:
        begin(hosts[name], SWITCH)
    begin(alpha, f"{SWITCH} -o json")
    for name in (*OTHERS, *CLIENTS):
        assert "warning: these instances" not in finish(hosts[name])
    site.on(BUSY, f"systemctl start {consul_workload.UNITS}")
    print(f"\nwriters stopped for {time.time() - began:.0f} s")
    printed = finish(alpha)
    lines = printed.splitlines()
    outcome = json.loads("".join(lines[lines.index("{") :]))
    assert (outcome["missing_agents"], outcome["unhealthy"]) == ([DOWN], [])
    consul_site.wait_for_workload(hosts)
    for name in (*SERVERS, *CLIENTS):
        assert states(hosts[name]) == ["inactive", "active"]
        print(f"{name}: no DNS for {consul_workload.longest_dns_gap(hosts[name], hosts[HEALTHY].address, began):.1f} s")
    hosts["h1"].shell("systemctl is-active requiring")


def test_no_write_is_lost_and_no_holders_overlap(site: Site) -> None:
    acknowledged = {key for name in BUSY for key in consul_workload.acknowledged_keys(site.hosts[name])}
    assert acknowledged - set(json.loads(get(site.alpha, "kv/app/?keys"))) == set()
    assert consul_workload.overlapping_holders(site.hosts[name] for name in BUSY) == []


def test_deletions_between_two_imports_are_copied(site: Site) -> None:
    site.alpha.shell("coordctl kv get deleted", 3)
    site.alpha.shell(f"COORD_TOKEN={REVOKED_TOKEN} coordctl kv get secret", 4)


def test_agents_state_stays(site: Site) -> None:
    h2 = site.hosts["h2"]
    assert set(json.loads(get(h2, "agent/services"))) == {"api", "db", "reports"}
    answers = {name: resolve(site.alpha, name) for name in NAMES[1:]}
    assert answers == {"api": [h2.address], "primary.db": [h2.address], "replica.db": [], "reports": [h2.address]}
    assert "_service_maintenance:web" in get(site.hosts[DRAINED], "agent/checks")
    for name in (*SERVERS, *CLIENTS):
        assert site.hosts[DRAINED].address not in " ".join(consul_workload.dns_answers(site.hosts[name])).split()


def test_each_caller_may_do_the_same(site: Site) -> None:
    assert {True, False} <= {outcome for outcome in site.permissions.values() if isinstance(outcome, bool)}
    assert permissions(site) == site.permissions


def test_indexes_only_grow(site: Site) -> None:
    assert json.loads(get(site.alpha, "kv/app/limit"))[0]["ModifyIndex"] > site.index
    assert put(site.alpha, f"kv/app/limit?cas={site.index}").strip() == "false"
    curl = f"curl -sf --max-time 60 -H 'X-Consul-Token: {PROGRAM_TOKEN}'"
    assert site.alpha.shell(f"{curl} '127.0.0.1:8500/v1/kv/app/limit?raw&index={site.index}&wait=5m'").strip() == "10"


def test_host_that_was_down_switches_later(site: Site) -> None:
    host = site.hosts[DOWN]
    assert resolve(site.alpha, "cache") == []
    boot(host)
    assert states(host) == ["active", "inactive"]
    assert result(host, SWITCH)["finished"]
    wait_for(lambda: resolve(site.alpha, "cache") == [host.address], "the late host's service")


def test_consul_stays_off_after_a_reboot(site: Site) -> None:
    for name in OTHERS:
        site.hosts[name].close()
    for name in OTHERS:
        boot(site.hosts[name])
        assert states(site.hosts[name]) == ["inactive", "active"]
        site.hosts[name].shell("systemctl stop coordd-agent; systemctl restart wanting; systemctl is-active wanting")
        assert states(site.hosts[name]) == ["inactive", "active"]
    wait_for(lambda: put(site.hosts["beta"], "kv/app/rebooted").strip() == "true", "a write", timeout_s=SYNC_S)


def test_backup_is_restored_and_a_new_host_enrols(site: Site) -> None:
    alpha, new = site.alpha, site.hosts[NEW]
    alpha.shell("systemctl start coordd-backup; mkdir ~/copies; cp /var/lib/coordd-backups/*.snap ~/copies")
    site.on(SERVERS, "systemctl disable --now coordd; rm -r /var/lib/coordd")
    printed = add_servers(site, CLUSTER.replace("--from-consul", "--restore ~/copies"))
    client = site.hosts["h1"]
    try:
        wait_for(lambda: get(client, "kv/app/limit?raw").strip() == "10", "the restored key", timeout_s=SYNC_S)
    except AssertionError as error:
        error.add_note(client.journal())
        raise
    assert "has joined" in run(new, AGENT, ticket_in(printed, "agent"))
    assert decode(ticket_in(alpha.shell("coordctl setup ticket agent"), "agent"), AgentTicket).origin.domain == "consul"
    wait_for(lambda: resolve(new, "primary.db") == [site.hosts["h2"].address], "a name of Consul's domain")


def test_going_back_on_one_host_can_be_given_up(site: Site) -> None:
    client, server = site.hosts["h2"], site.alpha
    units = "systemctl show -P ActiveState,UnitFileState coordd coordd-agent coordd-backup.timer coordd-backup-log"
    before = state_of(client), server.shell(units)
    for host in (client, server):
        begin(host, BACK)
        wait_for_output(host, "coordd still has a quorum")
        host.shell("kill -KILL $job; wait $job || true")
    assert states(server) == ["inactive", "inactive"]
    assert result(server, SWITCH)["finished"]
    assert (state_of(client), server.shell(units)) == before
    for host in (client, server):
        assert resolve(host, "web") == [site.hosts[HEALTHY].address]


def go_back_and_prepare(site: Site) -> None:
    hosts, migrated = site.hosts, MIGRATED
    hosts["h1"].shell(f"systemctl stop {consul_workload.UNITS}")
    put(site.alpha, "kv/app/after-the-import")
    begin(hosts["alpha"], BACK)
    wait_for_output(hosts["alpha"], "coordd still has a quorum")
    assert states(hosts["alpha"]) == ["inactive", "inactive"]
    site.on(migrated[1:], BACK)
    assert "Consul lacks all writes" in finish(hosts["alpha"])
    for name in migrated:
        assert states(hosts[name]) == ["active", "inactive"]
    wait_for_consul(site)
    assert get(site.alpha, "kv/app/after-the-import").strip() == ""
    site.on(migrated, snippet("reference/consul-migration.md", "Start again"))
    stop_programs(site)
    prepare(site)
    put(hosts["h2"], "agent/check/pass/service:reports")  # Consul itself loses both at a restart
    promote_db(site)
    for name in (*SERVERS, *CLIENTS):  # a Consul agent that starts can put an instance in maintenance into DNS
        consul_workload.forget_dns_answers(hosts[name])


def test_going_back_and_switching_all_hosts_at_once(site: Site) -> None:
    hosts = site.hosts
    go_back_and_prepare(site)
    for name in MIGRATED:
        begin(hosts[name], SWITCH)
    begin(site.alpha, IMPORT, "importing")
    wait_for_output(hosts["beta"], "killed consul.service")
    hosts["beta"].shell("kill -HUP $job")  # as a lost SSH session does
    finish(site.alpha, "importing")
    for name in MIGRATED:
        assert "warning: these" not in finish(hosts[name])
        assert states(hosts[name]) == ["inactive", "active"]
    test_agents_state_stays(site)


def test_pause_between_the_servers_loses_nothing(site: Site) -> None:
    """Consul's autopilot removes the killed server meanwhile, and the import is interrupted twice."""
    hosts, alpha = site.hosts, site.alpha
    go_back_and_prepare(site)
    put(hosts["beta"], "agent/service/register", {"Name": "queue", "EnableTagOverride": True})
    wait_for(lambda: resolve(alpha, "queue"), "beta's service", timeout_s=SYNC_S)
    primary = {"Service": "queue", "Tags": ["primary"], "EnableTagOverride": True}
    put(alpha, "catalog/register", {"Node": "beta", "SkipNodeUpdate": True, "Service": primary})
    begin(alpha, f"env --default-signal=INT {IMPORT}")
    wait_for_output(alpha, "has yet to stop Consul on")
    alpha.shell("kill -INT $job; wait $job || true")
    begin(hosts["beta"], SWITCH)
    wait_for_output(hosts["beta"], "has yet to copy")
    begin(alpha, IMPORT)
    wait_for(lambda: get(alpha, "catalog/service/queue").strip() == "[]", "beta's removal", timeout_s=SYNC_S)
    alpha.shell("kill -KILL $job; wait $job || true")
    for name in ("gamma", *CLIENTS, DOWN):
        begin(hosts[name], SWITCH)
    alpha.shell(f"{IMPORT} && {SWITCH} || false")
    for name in MIGRATED[1:]:
        finish(hosts[name])
    assert resolve(alpha, "primary.queue") == [hosts["beta"].address]

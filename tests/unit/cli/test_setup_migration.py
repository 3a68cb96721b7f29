"""The decisions of a migration from Consul. tests/e2e/systemd/test_migration.py runs its commands."""

import random
import re
import tomllib
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from coordd.access.sealing import first_token
from coordd.errors import ConfigError, ConflictError, DeniedError
from coordd.messages.acl import AclConfigure, AclSetToken
from coordd.messages.command import Done
from coordd.messages.query import Catalog, NodeCatalog
from coordd_cli.consul import exact_copy
from coordd_cli.consul.config_files import read_directories
from coordd_cli.consul.conversion import HostFacts, convert
from coordd_cli.consul.flags import read_flags
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_state import OldState
from coordd_cli.consul.transfer import transfer
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import Resolved, resolve
from coordd_cli.setup import behaviour, cluster, migration, plan, prepare
from coordd_cli.setup.behaviour import Observed
from coordd_cli.setup.plan import AGENT, SERVER, Facts, File
from coordd_cli.setup.prepare import plan_files
from coordd_cli.setup.tickets import AgentTicket, Origin, ServerTicket, decode, encode
from tests.unit.cli.consul.recorded import SNAPSHOT
from tests.unit.cli.small_cluster import SmallCluster

JOIN, ROOT = ("alpha=10.0.0.1",), "secret-of-root"
PLAIN = ServerTicket("prod", JOIN, "ab" * 32, ROOT)
ORIGIN = Origin("corp", "west", has_acl=True, state_token=migration.state_token(PLAIN))
SERVERS = msgspec.structs.replace(PLAIN, origin=ORIGIN)
AGENTS = AgentTicket("prod", JOIN, SERVERS.key, "join-token", origin=ORIGIN)
NEW = Facts(SERVER, "alpha", Path("~/root.token"), Path("~/coordctl.toml"), {}, {}, "", has_data=False)


@pytest.mark.parametrize("ticket", [SERVERS, AGENTS])
def test_ticket_has_a_version_that_earlier_releases_refuse(ticket: ServerTicket | AgentTicket) -> None:
    assert encode(ticket).startswith(f"coordd-{ticket.kind}-v8-")
    assert decode(encode(ticket), type(ticket)) == ticket


def test_later_host_gets_consuls_names() -> None:
    dns = tomllib.loads(plan.plan_agent(AGENTS, replace(NEW, daemon=AGENT)).files[0].text)["dns"]
    assert (dns["domain"], dns["datacenter"]) == ("corp", "west")


def test_only_a_new_cluster_can_come_from_consul() -> None:
    def after(decided: plan.SetupPlan, **more: object) -> Facts:
        files = {file.path: file.text for file in decided.files} | more.pop("files", {})
        return replace(NEW, files=files, settings=tomllib.loads(files[SERVER.config]), secret=PLAIN.secret, **more)

    begun, marker = plan.plan_restore(SERVERS, NEW, backup_token="b"), {plan.RESTORED: "--from-consul\nc1\n"}
    for facts in (NEW, after(begun), after(begun, files=marker, has_data=True, joined="c1")):
        plan.require_migration_host("prod", JOIN, facts)
    for facts in (
        after(plan.plan_server(PLAIN, NEW, backup_token="b")),
        after(begun, files={plan.RESTORED: "/copies --at latest\n"}),
        after(begun, files=marker | {plan.CLUSTER_ID: "c1\n"}),  # it has lost its data
    ):
        with pytest.raises(ConfigError):
            plan.require_migration_host("prod", JOIN, facts)
    with pytest.raises(ConfigError, match="--from-consul"):
        plan.require_first_host("prod", JOIN, after(begun, files=marker, has_data=True, joined="c1"))


@pytest.mark.parametrize(
    ("settings", "observed", "losses"),
    [
        ({}, Observed("db-1", "dc1", "10.0.0.1", "anonymous", [("127.0.0.1", 8500), ("::", 8301)]), []),
        ({"client_addr": "0.0.0.0"}, Observed(listeners=[("::", 8500), ("::", 8600)]), []),
        ({"node_name": "DB_1"}, Observed(node="DB_1"), []),
        ({"acl": {"tokens": {"default": "saved"}}}, Observed(default_token="saved"), []),
        ({"acl": {"tokens": {"default": "saved"}}}, Observed(default_token="rotated"), ["default-token"]),
        ({}, Observed(default_token="in memory"), ["default-token"]),
        ({}, Observed(node="former-name"), ["names"]),
        ({}, Observed(address="172.17.0.1"), ["addresses"]),
        ({}, Observed(listeners=[("127.0.0.1", 8600), ("172.17.0.1", 8600)]), ["addresses"]),
    ],
)
def test_behaviour_that_the_files_do_not_show_is_a_loss(settings: dict, observed: Observed, losses: list[str]) -> None:
    converted = convert({"node_name": "db-1", **settings}, HostFacts("db-1", lambda text: text or "10.0.0.1"))
    assert [each.loss for each in behaviour.differences(observed, converted, converted.agent)] == losses


def test_flags_override_files(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/a.hcl").write_text('datacenter = "east"\nserver = true\nrecursors = ["10.0.0.8"]')
    line = "-config-dir conf --datacenter=west -server=false -ui -dns-port 53 -recursor=10.0.0.9 -node-meta Rack:a:1"
    flags = read_flags([*line.split(), "-hcl", 'service { name = "a" }'], tmp_path)
    config = read_directories(flags.paths, overrides=flags.overrides)
    assert config.settings == {
        "datacenter": "west",
        "server": "false",
        "ui": "true",
        "ports": {"dns": "53"},
        "recursors": ["10.0.0.8", "10.0.0.9"],
        "node_meta": {"Rack": "a:1"},
    }
    assert [instance.name for each in config.definitions for instance in each.instances()] == ["a"]


@pytest.mark.parametrize("line", ["-dev", "-config-format=hcl", "-future -encrypt secret"])
def test_unsupported_command_line_is_refused(line: str) -> None:
    with pytest.raises(ConfigError) as refused:
        read_flags(line.split(), Path("/"))
    assert "secret" not in str(refused.value)


def test_files_follow_consuls_unless_an_operator_has_edited_them() -> None:
    paths = [Path(name) for name in "abc"]
    source, present, digests, edited = dict[Path, str](), dict[Path, str](), {}, set()
    for step in range(300):
        path, action = random.choice(paths), random.choice(["change", "change", "remove", "edit", "reset"])
        if action == "change":
            source[path] = f"Consul's {step}"
        elif action == "remove":
            source.pop(path, None)
        elif action == "edit":
            present[path] = f"edited {step}"
            edited.add(path)
        else:
            present.pop(path, None)
            edited.discard(path)
        before = {path: text for path, text in present.items() if path in source or str(path) in digests}
        changes = plan_files([File(*item) for item in source.items()], before, digests)
        assert not edited & {*changes.deleted, *(file.path for file in changes.written)}
        present = {path: text for path, text in present.items() if path not in changes.deleted}
        present |= {file.path: file.text for file in changes.written}
        digests = changes.digests
        assert all(present.get(path) == source.get(path) for path in set(paths) - edited)


@pytest.mark.parametrize("release", ["0.8", "0.9"])
@pytest.mark.parametrize("edit", [("", ""), ("93600", "600"), ("literal_deletions = true\n", "")])
def test_agent_file_of_an_earlier_release_changes_only_with_consuls_files(release: str, edit: tuple[str, str]) -> None:
    def wanted(settings: dict[str, Any], digests: dict[str, tuple[str, ...]]) -> list[File]:
        converted = convert(settings, HostFacts("alpha", lambda text: text or "10.0.0.1"))
        consul: Any = SimpleNamespace(config=SimpleNamespace(definitions=[]), converted=converted)
        record: Any = SimpleNamespace(ticket=AGENTS, digests=digests)
        return prepare._wanted_files(record, consul)

    (new,) = wanted({}, {})
    assert "literal_deletions" not in new.text
    written = new.text.replace("\n[http]", "\n[cache]\nidle_s = 93600\n\n[http]") + "literal_deletions = true\n"
    if release == "0.8":
        written = re.sub("# The exception is a migration.*\n", "", written)
    digests = plan_files([new._replace(text=written)], {}, {}).digests
    present = {AGENT.config: written.replace(*edit)}
    assert plan_files(wanted({}, digests), present, digests) == ([], [], digests, [])
    changes = plan_files(wanted({"node_name": "other"}, digests), present, digests)
    assert (len(changes.written), len(changes.warnings)) == ((0, 1) if edit[0] else (1, 0))


def settings_with(server: SmallCluster, token: str) -> Resolved:
    return resolve({"servers": [server.option[1]], "token": token, "timeout_s": 60.0}, {}, Path("/none"), Path("/none"))


@pytest.fixture
def link(server: SmallCluster) -> Iterator[Link]:
    """Yield a management link to a cluster with the objects of a setup."""
    server.seed(first_token("root", ROOT, "Initial Management Token"))
    with closing(Link(settings_with(server, ROOT))) as link:
        migration.begin(link, ORIGIN)
        cluster.create_backup_token(link, "backup-secret")
        cluster.create_join_token(link, "join-secret", 1)
        yield link


@pytest.mark.processes
def test_hosts_read_the_stage_but_cannot_change_it(server: SmallCluster, link: Link) -> None:
    link.write(AclConfigure("allow"), Done)
    assert migration.origin(link, PLAIN) == ORIGIN
    with closing(Link(settings_with(server, ORIGIN.state_token))) as own:
        for stage in ("copied", "prepared", "final"):
            migration.set_stage(link, stage, ORIGIN)
            assert migration.own_stage(own) == stage
        with pytest.raises(DeniedError):
            own.write(AclSetToken(migration.ACCESSOR, b"", "changed"), Done)
    migration.begin(link, ORIGIN)
    with pytest.raises(ConflictError):
        migration.set_stage(link, "prepared", ORIGIN)
    assert migration.origin(link, PLAIN).state_token == ""


@pytest.mark.processes
def test_copy_is_exact_and_keeps_the_setups_objects(server: SmallCluster, link: Link) -> None:
    def differences(old: OldState) -> set[tuple[str, str]]:
        return {(each.kind, each.state) for each in exact_copy.read_differences(link, old, ROOT, migration.ACCESSOR)}

    def copy(old: OldState) -> None:
        exact_copy.write_all(link, exact_copy.read_removals(link, old, ROOT, migration.ACCESSOR))
        assert "refused" not in {each.state for each in transfer(old, settings_with(server, ROOT), "", dry_run=False)}
        assert differences(old) == set()

    full = from_file(SNAPSHOT)
    cluster.create_join_token(link, "scoped-secret", 1, ["backup"])
    copy(full)
    emptied = replace(full, nodes=[node | {"Services": [], "Checks": []} for node in full.nodes])
    assert differences(emptied) == {(exact_copy.NODES, "deleted")}
    copy(emptied)
    assert link.read(NodeCatalog(full.nodes[0]["Node"]), Catalog).entries[0].services == ()
    kinds = ("keys", "tokens", "roles", "policies", "prepared queries", exact_copy.NODES)
    assert differences(OldState()) == {(kind, "deleted") for kind in kinds}
    copy(OldState())
    assert cluster.find_token(link, "backup-secret").policies == ("backup",)
    assert cluster.find_token(link, "join-secret")
    assert cluster.find_token(link, "scoped-secret")
    assert migration.read_stage(link) == "prepared"

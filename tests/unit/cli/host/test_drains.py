"""`coordctl maint --node`, and the other commands that name a drain."""

import json
from itertools import product

import pytest

from coordd.client import Client
from coordd.errors import ConflictError, InvalidError
from coordd.messages.client import Error, Ok, Read, ReadResult
from coordd.messages.command import CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.drain import SetDrain, maintenance_id
from coordd.messages.local import Leave, ListLocalChecks, ListLocalServices, PollChecks, SetMaintenance
from coordd.messages.query import Catalog, CatalogEntry, CheckInfo, Checks, NodeCatalog, NodeInfo, ServiceHealth
from coordd.messages.results import RestartProgress
from coordd_cli.watching.changes import fingerprints, updated_items
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

SERVICES = tuple(ServiceDefinition(name, name) for name in ("web", "mail", "proxy"))
END_HOST, END_WEB = "`coordctl maint --node h2 --disable`", "`coordctl maint --node h2 --service web --disable`"


def register(cluster: SmallCluster, *checks: CheckDefinition) -> None:
    alive = CheckDefinition("serfHealth", "Agent", "passing")
    cluster.seed(Register("h2", "192.0.2.2", services=SERVICES, checks=(alive, *checks)))


def local(service: str) -> CheckDefinition:
    return CheckDefinition(maintenance_id(service), "Mode", "critical", service, notes="deploying", type="maintenance")


def test_each_outcome_has_its_exit_code(cli: Cli, server: SmallCluster) -> None:
    register(server)
    for line, status, text in (
        ("--node h2 --enable", 0, "h2 is drained"),
        ("--node h2 --enable", 0, "h2 is drained"),
        ("--node h2 --disable", 0, "h2 is no longer drained"),
        ("--node h2 --disable", 0, "h2 was not drained"),
        ("--node h2 --service web --enable", 0, "web on h2 is drained"),
        ("--node h2 --service none --disable", 0, "none on h2 was not drained"),
        ("--node= --enable", 2, "--node is empty"),
        ("--node h2 --service= --enable", 2, "--service is empty"),
        ("--node h2 --enable --disable", 2, "mutually exclusive"),
        ("--node h2 --reason x", 2, "requires --enable"),
        ("--node h2 --disable --force", 2, "--force requires"),
        ("--enable --force", 2, "--force requires"),
        ("--node h2 --service none --enable", 3, "no service"),
        *((f"--node H2 {action}", 3, "no node") for action in ("--enable", "--disable", "")),
    ):
        assert text in cli("maint", *line.split(), status=status), line


@pytest.mark.parametrize("unset", ["", None])
def test_unset_service_is_not_the_whole_host(server: SmallCluster, unset: str) -> None:
    register(server)
    with Client([server.option[1]]) as client:
        with pytest.raises(InvalidError, match="service"):
            client.drain("h2", service=unset)
        assert client.instances("mail")
        client.drain("h2")
        with pytest.raises(InvalidError, match="service"):
            client.end_drain("h2", service=unset)
        assert client.end_drain("h2")


def test_list_has_drains_and_local_maintenance(cli: Cli, server: SmallCluster) -> None:
    register(server, local("web"))
    for service in ("", "web", "mail"):
        server.seed(SetDrain("h2", service, "new disk"))
    server.seed(Deregister("h2", "mail"))

    def listed(*options: str) -> list[tuple[str, ...]]:
        return [tuple(row.values())[1:] for row in json.loads(cli("maint", "--node", "h2", "-o", "json", *options))]

    host, mail, web = ((service, "drain", "new disk") for service in ("", "mail", "web"))
    assert listed() == [host, mail, web, ("web", "local", "deploying")]
    assert listed("--service", "mail") == [host, mail]
    assert all(end in cli("maint", "--node", "h2") for end in (END_HOST, END_WEB))


@pytest.mark.parametrize("is_local_too", [False, True])
def test_commands_name_a_drain_and_its_end(cli: Cli, server: SmallCluster, is_local_too: bool) -> None:
    register(server, *((local(""), local("web")) if is_local_too else ()))
    server.seed(SetDrain("h2", "", "new disk"))
    server.seed(SetDrain("h2", "web", ""))
    for line, ends in (
        ("members", [END_HOST]),
        ("nodes list", [END_HOST]),
        ("services list mail", [END_HOST]),
        ("services list web", [END_HOST, END_WEB]),
        ("checks list", [END_HOST, END_WEB]),
    ):
        done = cli.run(*line.split())
        assert [end for end in (END_HOST, END_WEB) if end in done.stderr] == ends, line
        assert "_drain:" not in done.stdout
        assert not cli.run(*line.split(), "-o", "json").stderr
    assert ("`coordctl maint --service web --disable` there" in cli("services", "list", "web")) == is_local_too
    assert "_drain:web" in cli("checks", "list", "-o", "json")
    assert ["node", "h2", "drained", "h2", "new", "disk"] in [row.split()[1:] for row in cli("timeline").splitlines()]


def test_end_of_a_drain_names_what_remains(cli: Cli, server: SmallCluster) -> None:
    register(server, local("web"), CheckDefinition("smtp", "", "critical", "mail"))
    for service in ("", "web"):
        server.seed(SetDrain("h2", service, ""))
    notes = cli.run("maint", "--node", "h2", "--service", "web", "--disable").stderr
    assert (END_HOST in notes, "web is in maintenance" in notes, "smtp" in notes) == (True, True, False)
    server.seed(SetDrain("h2", "web", ""))
    notes = cli.run("maint", "--node", "h2", "--disable").stderr
    assert (END_HOST in notes, END_WEB in notes, "smtp" in notes) == (False, True, True)


def test_drain_of_an_instance_names_aliases_that_stay_in_dns(cli: Cli, server: SmallCluster) -> None:
    register(server, CheckDefinition("alias", "", "passing", "proxy", type="alias"))
    enable = ("maint", "--node", "h2", "--service", "web", "--enable")
    assert "`coordctl maint --node h2 --service proxy --enable`" in cli(*enable)
    for service in ("proxy", ""):
        server.seed(SetDrain("h2", service, ""))
        assert "alias" not in cli.run(*enable).stderr
        server.seed(SetDrain("h2", service, None))


@pytest.mark.parametrize("is_readable", [True, False])
def test_local_commands_name_a_drain_if_they_can_read_it(
    agent_cli: Cli, agent: SmallCluster, is_readable: bool
) -> None:
    register(agent)
    agent.replies = {
        SetMaintenance: Ok(7),
        PollChecks: ReadResult(1, RestartProgress("done")),
        ListLocalChecks: ReadResult(1, Checks((CheckInfo("h2", local("mail"), "mail", (), 0, 0),))),
        ListLocalServices: ReadResult(1, Catalog((CatalogEntry(NodeInfo("h2", "", "", {}, {}, 0, 0), (), ()),))),
    }
    mail = {"node": "h2", "service": "mail", "reason": "deploying"}
    assert json.loads(agent_cli("maint", "-o", "json")) == [mail]
    agent.seed(SetDrain("h2", "web", "new disk"))
    if not is_readable:
        agent.errors[Read] = Error("denied", "injected")
    both = [{"node": "h2", "service": "web", "kind": "drain", "reason": "new disk"}, mail | {"kind": "local"}]
    assert json.loads(agent_cli("maint", "-o", "json")) == (both if is_readable else [mail])
    for line in ("maint", "maint --disable", "maint --disable --service web -o json", "services maintenance off web"):
        assert (END_WEB in agent_cli(*line.split())) == is_readable, line
    assert not agent_cli.run("services", "maintenance", "off", "mail").stderr


@pytest.mark.parametrize("target", [[], ["--service", "web"]], ids=["host", "instance"])
@pytest.mark.parametrize(("first", "second"), [("bad RAM", "patching"), ("bad RAM", ""), ("", "patching")])
def test_drain_with_another_reason_is_neither_replaced_nor_ended(
    cli: Cli, server: SmallCluster, target: list[str], first: str, second: str
) -> None:
    def maint(*options: str, status: int = 0) -> str:
        return cli("maint", "--node", "h2", *target, *options, status=status)

    register(server)
    for _ in range(2):
        maint("--enable", "--reason", first)
    for action in ("--enable", "--disable"):
        assert (first or "without a reason") in maint(action, "--reason", second, status=1)
    assert [row["reason"] for row in json.loads(maint("-o", "json"))] == [first]
    maint("--enable", "--reason", second, "--force")
    assert "is no longer drained" in maint("--disable", "--reason", second)
    assert "was not drained" in maint("--disable", "--reason", second)


def test_library_protects_a_drain_with_another_reason(server: SmallCluster) -> None:
    register(server)
    with Client([server.option[1]]) as client:
        client.drain("h2", reason="bad RAM")
        for call, reason in product((client.drain, client.end_drain), ("patching", "")):
            with pytest.raises(ConflictError, match="bad RAM"):
                call("h2", reason=reason)
        with pytest.raises(InvalidError, match="reason"):
            client.end_drain("h2", reason=None)
        client.drain("h2", reason="patching", force=True)
        assert [client.end_drain("h2", reason="patching") for _ in range(2)] == [True, False]


def test_removal_of_a_node_names_the_drains_that_it_ends(cli: Cli, server: SmallCluster) -> None:
    register(server)
    server.seed(SetDrain("h2", "", "bad RAM"))
    server.seed(SetDrain("h2", "web", ""))
    notes = cli.run("nodes", "deregister", "h2").stderr
    assert "the drain of the host (bad RAM) has ended" in notes
    assert "the drain of web (no reason given) has ended" in notes


@pytest.mark.parametrize("target", [[], ["--service", "db"]], ids=["host", "instance"])
def test_drain_says_if_it_hides_a_whole_service_or_no_address(
    cli: Cli, server: SmallCluster, target: list[str]
) -> None:
    for node, address in (("h1", "192.0.2.8"), ("h2", "192.0.2.9"), ("h3", "192.0.2.9")):
        server.seed(Register(node, "192.0.2.1", services=(ServiceDefinition("db", "db", address=address),)))
    own, shared, last = (cli.run("maint", "--node", node, *target, "--enable").stderr for node in ("h1", "h2", "h3"))
    assert not own
    assert "192.0.2.9 stays in DNS, because h3 also has it as an instance of db" in shared
    assert "db now has no healthy instance" in last


def test_drain_of_an_instance_is_no_change_for_watches_of_other_services(server: SmallCluster) -> None:
    def seen() -> list[dict[str, str]]:
        queries = ServiceHealth("mail"), ServiceHealth("web"), NodeCatalog("h2")
        return [fingerprints(updated_items({}, client.read(query).value)) for query in queries]

    register(server)
    with Client([server.option[1]]) as client:
        before = seen()
        client.drain("h2", service="web")
        assert [old != new for old, new in zip(before, seen(), strict=True)] == [False, True, True]


@pytest.mark.parametrize("stays", ["", "the node stays in the catalog"])
def test_leave_says_whether_the_host_has_left(agent_cli: Cli, agent: SmallCluster, stays: str) -> None:
    agent.replies = {Leave: Ok(text=stays)}
    assert ("has left" in agent_cli("leave")) == json.loads(agent_cli("leave", "-o", "json"))["left"] == (not stays)

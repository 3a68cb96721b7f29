"""`coordctl setup` on hosts with systemd, after an installation with pip. The tests of `site` run in order."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd_cli.setup.tickets import AgentTicket, ServerTicket, decode, encode
from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.guide import NUMBERS, SERVERS
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.e2e.systemd.setup_guide import FILES, SETUP_CLUSTER, Hosts, Tickets, result, run, state_of, ticket_in, wipe
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]
SERVER, AGENT = "coordctl setup server", "coordctl setup agent"


@pytest.fixture(scope="module")
def site(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with installed_hosts(tmp_path_factory.mktemp("setup") / "hosts", programs, NUMBERS | {"delta": 4}) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def tickets(site: Hosts) -> Tickets:
    return setup_guide.set_up(site)


@pytest.fixture
def new(programs: Path, tmp_path: Path) -> Iterator[Hosts]:
    with installed_hosts(tmp_path / "hosts", programs, {name: NUMBERS[name] for name in SERVERS}) as hosts:
        yield hosts


def assert_refused(host: Container, command: str, ticket: str, message: str, status: int = 2) -> None:
    before = state_of(host)
    (line,) = run(host, command, ticket, status).strip().splitlines()
    assert message in line
    assert state_of(host) == before


@pytest.mark.gate
def test_guide_leads_to_a_closed_cluster_with_backups(site: Hosts, tickets: Tickets) -> None:
    alpha = site["alpha"]
    setup_guide.wait_for_voters(alpha)
    alpha.shell("coordctl backup check $(ls /var/lib/coordd-backups/*.snap | head -1)")
    wait_for(lambda: ".log" in alpha.shell("ls /var/lib/coordd-backups"), "the archived log")
    assert set(alpha.shell(f"{FILES} -printf '%f:%m:%u\\n'").split()) == {
        "server.toml:644:root",
        "cluster.secret:600:coordd",
        "cluster-id:644:root",
        "backup.token:600:coordd",
        "backup.env:640:root",
        "root.token:600:root",
        "coordctl.toml:644:root",
    }
    site["beta"].shell("coordctl kv put a 1", 4)
    setup_guide.assert_secrets_are_private(site, tickets)


def test_second_run_changes_nothing(site: Hosts, tickets: Tickets) -> None:
    listed = site["alpha"].shell("coordctl acl token list")
    runs = [("alpha", SETUP_CLUSTER, ""), ("beta", SERVER, tickets.servers), ("gamma", SERVER, "")]
    for name, command, ticket in [*runs, ("h1", AGENT, tickets.agents), ("h1", AGENT, "")]:
        before = state_of(site[name])
        assert not result(site[name], f"{command} --dry-run", ticket)["changed"]
        outcome = result(site[name], command, ticket)
        assert (outcome["changed"], outcome["finished"], state_of(site[name])) == (False, True, before)
        assert outcome.get("agent_ticket", "") == (tickets.agents if name == "alpha" else "")
    assert site["alpha"].shell("coordctl acl token list") == listed


def test_dry_run_shows_no_secret(site: Hosts, tickets: Tickets) -> None:
    delta, servers = site["delta"], decode(tickets.servers, ServerTicket)
    before = state_of(delta)
    shown = run(delta, f"{SERVER} --dry-run", tickets.servers) + run(delta, f"{AGENT} --dry-run", tickets.agents)
    shown += run(delta, "coordctl setup cluster test delta=10.0.0.4 --dry-run")
    assert {"server.toml", "agent.toml", "join.token", "root.token", "backup.env"} <= set(
        re.findall(r"/([\w.]+) \(", shown)
    )
    assert not re.search(rf"[0-9a-f]{{64}}|{servers.token}|{decode(tickets.agents, AgentTicket).token}|-v1-", shown)
    assert state_of(delta) == before


def test_bad_input_leaves_the_host_as_it_was(site: Hosts, tickets: Tickets) -> None:
    delta, agents, servers = site["delta"], decode(tickets.agents, AgentTicket), decode(tickets.servers, ServerTicket)
    foreign = replace(servers, secret="0" * 64)
    assert_refused(delta, SERVER, tickets.servers[:-7], "truncated")
    assert_refused(delta, SERVER, tickets.agents, "is for agents")
    assert_refused(delta, AGENT, encode(replace(agents, token="x" * 32, expires=1)), "expired at 1970")
    assert_refused(delta, AGENT, encode(replace(agents, token="x" * 32)), "does not accept this ticket")
    assert_refused(delta, AGENT, encode(replace(agents, join=("s=10.0.0.4",))), "can't reach s at 10.0.0.4:8312", 5)
    assert_refused(delta, SERVER, encode(foreign), "this host, delta, is not among the initial servers")
    assert_refused(delta, "coordctl setup cluster test delta=10.0.0.4 delta=10.0.0.5", "", "a second time")
    assert_refused(delta, "coordctl setup cluster prod delta=10.0.0.1", "", "delta answers at 10.0.0.1:8312")
    assert_refused(site["beta"], SERVER, encode(foreign), "another name or secret")
    assert_refused(site["beta"], SETUP_CLUSTER, "", "only for the first host")
    assert_refused(site["h1"], AGENT, encode(replace(agents, key=foreign.key)), "another cluster_key")
    delta.shell("python3 -m http.server --bind 127.0.0.1 8500 &> /dev/null < /dev/null & other=$!")
    wait_for(lambda: ":8500" in delta.shell("ss -tln"), "the other program")
    assert_refused(delta, AGENT, tickets.agents, "needs port 8500")
    delta.shell("kill $other; mkdir /var/lib/coordd; touch /var/lib/coordd/raft.db")
    assert_refused(delta, SERVER, tickets.servers, "move away /var/lib/coordd")
    delta.shell("rm -r /var/lib/coordd")


def test_lock_and_leadership_transfer_need_no_variables(site: Hosts, tickets: Tickets) -> None:
    setup_guide.lock_and_transfer(site)


def test_first_host_also_runs_an_agent(site: Hosts, tickets: Tickets) -> None:
    alpha = site["alpha"]
    alpha.shell(
        f"coordctl setup ticket agent --hours 1 2> /dev/null | {AGENT}; coordctl services register db --port 5432"
    )
    wait_for(lambda: alpha.address in site["h1"].shell("coordctl resolve db.service.coord || true"), "db to be found")
    assert "db" in alpha.shell("coordctl resolve db --trace; coordctl reload")
    alpha.shell("grep -rqFf ~/root.token /var/lib/coordd-agent", 1)


def test_all_hosts_return_after_a_reboot(site: Hosts, tickets: Tickets) -> None:
    setup_guide.reboot({name: site[name] for name in NUMBERS})


def test_lost_server_is_replaced(site: Hosts, tickets: Tickets) -> None:
    setup_guide.replace_server(site)


def test_emptied_host_gets_no_management_token_from_the_initial_ticket(site: Hosts, tickets: Tickets) -> None:
    wipe(site["beta"])
    setup_guide.add(site, "beta", tickets.servers)
    assert "expect = 0" in site["beta"].shell("cat /etc/coordd/server.toml")


def test_new_host_is_added_and_appears_in_later_tickets(site: Hosts, tickets: Tickets) -> None:
    setup_guide.add(site, "delta", ticket_in(site["alpha"].shell("coordctl setup ticket server"), "server"))
    later = decode(ticket_in(site["alpha"].shell("coordctl setup ticket server"), "server"), ServerTicket)
    assert (sorted(later.join), later.token) == (
        ["alpha=10.0.0.1", "beta=10.0.0.2", "delta=10.0.0.4", "gamma=10.0.0.3"],
        "",
    )


def test_removed_server_reports_its_removal(site: Hosts, tickets: Tickets) -> None:
    wait_for(lambda: "removed from" in site["alpha"].shell("coordctl operator raft remove-peer delta || true"), "it")
    assert "it was removed" in run(site["delta"], SERVER, status=1)


def test_first_backup_is_restored(site: Hosts, tickets: Tickets) -> None:
    setup_guide.restore_first_backup(site)


def test_deleted_tokens_stay_deleted(site: Hosts, tickets: Tickets) -> None:
    alpha = site["alpha"]
    for accessor in re.findall(r"^(\S+) +(?:Join token|Backups)", alpha.shell("coordctl acl token list"), re.MULTILINE):
        alpha.shell(f"coordctl acl token delete {accessor}")
    alpha.shell("rm /etc/coordd/backup.env")
    assert "run `coordctl setup backups`" in run(alpha, SETUP_CLUSTER, status=1)
    alpha.shell("rm /etc/coordd/backup.token")
    assert "agent_ticket" not in result(alpha, SETUP_CLUSTER)
    assert not re.search("Join token|Backups", alpha.shell("coordctl acl token list"))


def test_no_second_cluster_after_lost_data(site: Hosts, tickets: Tickets) -> None:
    alpha = site["alpha"]
    wipe(alpha, "")
    assert_refused(alpha, SETUP_CLUSTER, "", "does not bootstrap another")
    alpha.shell("cp -a /etc/coordd ~/etc; cp -a ~/root.token ~/token")
    wipe(alpha)
    assert_refused(alpha, SETUP_CLUSTER, "", "beta answers at 10.0.0.2:8312")
    alpha.shell("cp -a ~/etc/. /etc/coordd; cp -a ~/token ~/root.token")
    for name in (*SERVERS, "delta"):
        wipe(site[name], "")
    for name in SERVERS:
        site[name].shell("systemctl enable --now coordd")
    assert "does not bootstrap another" in run(alpha, SETUP_CLUSTER, status=2)
    assert "bootstrapped" not in alpha.shell("journalctl -o cat _PID=$(systemctl show -P MainPID coordd)")


def until_unharmed(host: Container, arguments: str, ticket: str = "") -> tuple[str, int]:
    """Kill a command before and after each of its changes. Return its last output, and the number of changes."""
    shutil.copy(Path(__file__).with_name("killed.py"), host.root / "root")
    for changes in range(30):
        for moment in ("before", "after"):
            line = f"/opt/coordd/bin/python ~/killed.py {moment} {arguments.removeprefix('coordctl ')}"
            printed = run(host, f"{line} && echo unharmed || test $? = 137", ticket)
            if "unharmed" in printed:
                return printed, changes
    raise AssertionError(f"{arguments} makes no progress")


def test_setup_continues_after_a_kill_at_each_step(new: Hosts) -> None:
    alpha, beta = new["alpha"], new["beta"]
    printed, changes = until_unharmed(alpha, f"{SETUP_CLUSTER} --no-wait")
    ticket = ticket_in(printed, "server")
    assert changes == 7
    assert [until_unharmed(new[name], SERVER, ticket)[1] for name in ("beta", "gamma")] == [6, 6]
    printed, changes = until_unharmed(alpha, SETUP_CLUSTER)
    assert changes == 11
    assert until_unharmed(beta, AGENT, ticket_in(printed, "agent"))[1] == 3
    setup_guide.wait_for_voters(alpha)
    for host in new.values():
        wait_for(lambda host=host: "management.token" not in host.shell("ls -a /etc/coordd"), "the token's deletion")
        assert host.shell("cat /etc/coordd/cluster-id") == alpha.shell("cat /etc/coordd/cluster-id")
        assert not re.search(r"[0-9a-f]{32}|-v1-|[0-9a-f]{8}-[0-9a-f]{4}", host.shell("cat ~/commands"))
    assert re.findall("Join token|Backups", "".join(sorted(alpha.shell("coordctl acl token list").split("  ")))) == [
        "Backups",
        "Join token",
    ]


def test_two_first_hosts_form_no_cluster_until_one_gives_up(new: Hosts) -> None:
    """Each checks the other's port before that is open."""
    alpha, beta = new["alpha"], new["beta"]
    ticket = result(alpha, f"{SETUP_CLUSTER} --no-wait")["server_ticket"]
    alpha.shell("systemctl stop coordd")
    assert result(beta, f"{SETUP_CLUSTER} --no-wait")["server_ticket"] != ticket
    run(new["gamma"], SERVER, ticket)
    for host in (alpha, beta):
        host.shell(f"(umask 077; : > ~/output); {SETUP_CLUSTER} > ~/output 2>&1 < /dev/null & first=$!")
    for host in (alpha, beta):
        wait_for(lambda host=host: "to abandon" in host.shell("cat ~/output"), "the advice")
        assert "cluster-id" not in host.shell("ls /etc/coordd")
    beta.shell("kill $first")
    advice = run(beta, SERVER, ticket, 2)
    wipe(beta, advice.partition("move away ")[2].replace(",", ""))
    run(beta, SERVER, ticket)
    alpha.shell("wait $first")
    setup_guide.wait_for_voters(alpha)


def test_servers_use_the_listed_network(new: Hosts) -> None:
    """Each host's default address is on another network."""
    for name, host in new.items():
        host.shell(f"ip address add 10.0.1.{NUMBERS[name]}/24 dev host0")
    command = "coordctl setup cluster prod alpha=10.0.1.1 beta=10.0.1.2"
    ticket = result(new["alpha"], f"{command} --no-wait")["server_ticket"]
    new["alpha"].shell(f"{command} &> /dev/null < /dev/null & first=$!")
    run(new["beta"], f"{SERVER} --foreground", ticket)
    new["alpha"].shell("wait $first")
    setup_guide.add(new, "gamma", ticket)
    addresses = re.findall(r"(10\.0\.\d)\.\d:831[01]", new["alpha"].shell("coordctl operator raft list-peers"))
    assert addresses == ["10.0.1"] * 6


def test_single_host_without_systemd(new: Hosts) -> None:
    """A mount namespace hides systemd."""
    alpha, hidden = new["alpha"], "unshare --mount sh -c 'mount -t tmpfs none /run/systemd; exec \"$@\"' -"

    def set_up(command: str, ticket: str = "") -> dict[str, str]:
        alpha.shell(f"({result(alpha, f'{hidden} {command}', ticket)['start_command']}) &> ~/log < /dev/null &")
        return wait_for(lambda: (done := result(alpha, f"{hidden} {command}", ticket))["finished"] and done, "the end")

    set_up(AGENT, set_up("coordctl setup cluster solo alpha=10.0.0.1")["agent_ticket"])
    alpha.shell("coordctl services register web --port 8080; coordctl backup check /var/lib/coordd-backups/*.snap")
    setup_guide.wait_for_web(alpha)
    assert alpha.shell("systemctl is-enabled coordd coordd-agent || true").split() == ["disabled", "disabled"]

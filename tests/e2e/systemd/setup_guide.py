"""Runs the `coordctl setup` commands of docs/install.md on its four hosts, and what an operator does with the result."""

import json
import re
import shlex
import shutil
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from coordd_cli.setup.tickets import ServerTicket, decode
from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import anonymous
from tests.e2e.systemd.guide import SERVERS
from tests.e2e.systemd.hosts import Container
from tests.support.waiting import wait_for

Hosts = dict[str, Container]


def console(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the host and the line of each command in a section's block with prompts."""
    block = re.sub(r"\\\n *", "", snippet(page, heading, "alpha#"))
    return re.findall(r"^(\w+)# +(.*?)(?: +#.*)?$", block, re.MULTILINE)


COMMANDS = console("install.md", "Install a cluster")
SETUP_CLUSTER = COMMANDS[0][1]
KILLED = 137
FILES = "find /etc/coordd ~/root.token ~/.config/coordd -type f"


class Tickets(NamedTuple):
    servers: str
    agents: str


def run(host: Container, command: str, ticket: str = "", status: int = 0) -> str:
    """Run a command with a ticket as its input. `printf` is built in, so the ticket is in no process list."""
    return host.shell(f"printf '%s\\n' {shlex.quote(ticket)} | {command}", status)


def result(host: Container, command: str, ticket: str = "") -> dict[str, Any]:
    printed = run(host, f"{command} -o json", ticket)
    lines = printed.splitlines()
    return dict(json.loads("".join(lines[lines.index("{") :])))


def run_interrupted(host: Container, command: str) -> list[str]:
    """Repeat a command until it ends by itself, and return the steps after which it was killed."""
    shutil.copyfile(Path(__file__).with_name("interrupted.py"), host.root / "srv/interrupted.py")
    script = f"$(head -1 $(command -v coordctl) | cut -c3-) /srv/interrupted.py {command} < /dev/null"
    host.shell(
        f": > ~/changes; until {script} 2> ~/errors; do [ $? = {KILLED} ] || {{ cat ~/errors; false; break; }}; done"
    )
    return host.shell("cat ~/changes").strip().splitlines()


def ticket_in(printed: str, kind: str) -> str:
    return "".join(re.findall(rf"^coordd-{kind}-v\d-\S+$", printed, re.MULTILINE)[-1:])


def state_of(host: Container) -> str:
    """Return everything that a refused or repeated setup must leave alone."""
    return host.shell(
        f"({FILES} -exec stat -c '%n %a %U %G %i %y' {{}} + ; ls -d /var/lib/coordd*) 2>/dev/null | sort || true\n"
        "systemctl show -p Id,UnitFileState,MainPID coordd coordd-agent coordd-backup.timer coordd-backup-log"
    )


def voters(host: Container) -> dict[str, str]:
    printed = host.shell("coordctl operator raft list-peers || true")
    return dict(re.findall(r"^(\w+) +\S+:8310 +\S+ +(leader|voter) ", printed, re.MULTILINE))


def wait_for_voters(host: Container, names: Iterable[str] = SERVERS) -> None:
    wait_for(lambda: (roles := voters(host)).keys() == set(names) and "leader" in roles.values(), "the voters")


def wait_for_web(h1: Container) -> None:
    wait_for(lambda: h1.address in h1.shell("coordctl resolve web.service.coord || true"), "web to be found")


def set_up(hosts: Hosts) -> Tickets:
    """Run the guide's commands, one host after another. Fail if a request without a token ever succeeds."""
    (first, _), *servers, (agent, setup_agent), (_, register), _ = COMMANDS
    alpha, h1 = hosts[first], hosts[agent]
    alpha.shell(f"(umask 077; : > ~/output); {SETUP_CLUSTER} > ~/output 2>&1 < /dev/null & first=$!")
    for_servers = wait_for(lambda: ticket_in(alpha.shell("cat ~/output"), "server"), "the servers' ticket")
    wait_for(
        lambda: "can't reach beta at 10.0.0.2:8312, gamma at 10.0.0.3:8312" in alpha.shell("cat ~/output"), "progress"
    )
    with anonymous.polling(
        h1, decode(for_servers, ServerTicket).key, [f"{hosts[name].address}:8312" for name in SERVERS]
    ):
        for name, command in servers:
            run(hosts[name], command, "\n".join(re.findall(".{1,50}", for_servers)))
        printed = alpha.shell("wait $first || cat ~/output; cat ~/output")
    assert "has the voters alpha, beta, gamma" in printed
    assert anonymous.KEY not in alpha.shell("coordctl kv list"), "a write that timed out has taken effect"
    run(h1, setup_agent, ticket_in(printed, "agent"))
    h1.shell(register)
    wait_for_web(h1)
    for name in SERVERS:
        wait_for(
            lambda name=name: "management.token" not in hosts[name].shell(FILES + " || true"), "the token's deletion"
        )
    return Tickets(for_servers, ticket_in(printed, "agent"))


def assert_secrets_are_private(hosts: Hosts, tickets: Tickets) -> None:
    files = "~/root.token /etc/coordd/{cluster.secret,backup.token}"
    secrets = [
        *tickets,
        *hosts["alpha"].shell(f"cat {files}").split(),
        hosts["h1"].shell("cat /etc/coordd/join.token").strip(),
    ]
    for host in hosts.values():
        shown = host.shell("journalctl --no-pager; ps -eww -o args; systemctl show 'coordd*'")
        assert not [secret for secret in secrets if secret in shown], host.name
        upper = host.root.parent / "upper"  # all that this host has written
        for file in upper.rglob("*"):
            if stat.S_ISREG((status := file.lstat()).st_mode) and status.st_mode & 0o004 and "/usr/" not in str(file):
                assert not [secret for secret in secrets if secret.encode() in file.read_bytes()], file


def lock_and_transfer(hosts: Hosts) -> None:
    alpha = hosts["alpha"]
    assert "held" in alpha.shell("coordctl lock nightly -- echo held < /dev/null")
    before = wait_for(lambda: next((name for name, role in voters(alpha).items() if role == "leader"), ""), "a leader")
    wait_for(lambda: " leads" in alpha.shell("coordctl operator raft transfer-leader || true"), "the transfer")
    wait_for(lambda: voters(alpha).get(before) == "voter", "another leader")


def reboot(hosts: Hosts) -> None:
    """The containers boot only into basic.target, so this starts the units that multi-user.target wants."""
    hosts["alpha"].shell("coordctl kv put color red")
    for host in hosts.values():
        host.close()
        host.boot()
    for host in hosts.values():
        host.wait()
        host.shell("systemctl start $(systemctl show -P Wants multi-user.target | grep -o 'coordd[^ ]*')")
    wait_for(lambda: hosts["alpha"].shell("coordctl kv get color || true").strip() == "red", "the stored value")
    wait_for_web(hosts["h1"])
    hosts["alpha"].shell("systemctl is-active coordd-backup.timer coordd-backup-log")


def wipe(host: Container, paths: str = "/etc/coordd/*.* /etc/coordd/cluster-id ~/root.token ~/.config/coordd") -> None:
    host.shell(f"systemctl disable --now coordd; rm -rf /var/lib/coordd {paths}")


def add(hosts: Hosts, name: str, ticket: str) -> None:
    """Set up a server in the running cluster, and run the command that it prints."""
    outcome = result(hosts[name], "coordctl setup server", ticket)
    assert not outcome["finished"]
    assert "management.token" not in hosts[name].shell(FILES + " || true")
    wait_for(lambda: "learner" in hosts["alpha"].shell(f"{outcome['add_peer']} || true"), "add-peer")
    key = shlex.split(outcome["add_peer"].partition("--public-key")[2])[0]

    def votes() -> bool:
        peers = json.loads(
            hosts["alpha"].shell("coordctl operator raft list-peers -o json 2>/dev/null || true") or "[]"
        )
        return [peer["public_key"] for peer in peers if peer["name"] == name and peer["role"] != "learner"] == [key]

    wait_for(votes, f"the new {name} to vote")


def replace_server(hosts: Hosts) -> None:
    wipe(hosts["gamma"])
    add(hosts, "gamma", ticket_in(hosts["beta"].shell("coordctl setup ticket server"), "server"))
    wait_for_voters(hosts["alpha"])


def restore_first_backup(hosts: Hosts) -> None:
    """The backup is older than the agent's token, so the agent enrols again."""
    alpha, h1 = hosts["alpha"], hosts["h1"]
    alpha.shell("coordctl kv put later 1; coordctl backup restore $(ls /var/lib/coordd-backups/*.snap | head -1)")
    alpha.shell("coordctl kv get later", 3)
    wait_for(lambda: h1.address in alpha.shell("coordctl services list web || true"), "the agent to register again")
    alpha.shell("systemctl start coordd-backup")

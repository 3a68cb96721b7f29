"""`coordctl setup` on hosts that are only namespaces: restores, their refusals and interruptions, and NAT."""

import os
import re
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import hosts as containers
from tests.e2e.systemd.setup_guide import FILES, Hosts, result, run, wait_for_voters
from tests.support.mounts import OWN_MOUNTS
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.needs("mounts", "ip"), pytest.mark.timeout(900), pytest.mark.xdist_group("hosts")]
SERVER, SOLO = "coordctl setup server", "coordctl setup cluster prod alpha=10.0.0.1"
RESTORE = f"{SOLO} beta=10.0.0.2 gamma=10.0.0.3 --restore ~/copy --no-wait"
QUORUM_LOSS = "recovery.md", "Recover from quorum loss"
_ISOLATE = """
mount -t tmpfs -o mode=755 none /run; mount -t tmpfs -o mode=755 none /var/lib; mkdir /run/upper /run/work /run/home
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
rm -rf /etc/coordd; echo root:x:0:0::/run/home:/bin/bash > /etc/passwd; hostname "$0"; exec bash
"""


class Namespaces(containers.Container):
    def __init__(self, name: str, network: str, number: int) -> None:
        self.name, self.address = name, f"10.0.0.{number}"
        unshare = [*OWN_MOUNTS, "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._shell = subprocess.Popen(
            [*unshare, "sh", "-ec", _ISOLATE, name],
            env={"PATH": f"{os.path.dirname(sys.executable)}:{containers.PATH}", "HOME": "/run/home"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.shell("ip link set lo up; export COORD_TIMEOUT_S=60")
        link = f"link add {name} master {network} up type veth peer name host0 netns {self._shell.pid}"
        containers.run("ip", "-n", network, *link.split())
        self.shell(f"ip address add {self.address}/24 dev host0; ip link set host0 up")

    def journal(self) -> str:
        return ""

    def close(self) -> None:
        self._shell.kill()
        self._shell.communicate()


@pytest.fixture
def site() -> Iterator[Hosts]:
    containers.run("ip", "netns", "add", network := f"c{uuid.uuid4().hex[:8]}")
    with ExitStack() as stack:
        stack.callback(containers.run, "ip", "netns", "delete", network)
        containers.run("ip", "-n", network, "link", "add", network, "up", "type", "bridge")
        hosts: Hosts = {}
        for number, name in enumerate(("alpha", "beta", "gamma"), 1):
            hosts[name] = Namespaces(name, network, number)
            stack.callback(hosts[name].close)
        yield hosts


def start(host: containers.Container, command: str, ticket: str = "") -> None:
    prepare, _, daemon = result(host, command, ticket)["start_command"].partition(" && ")
    host.shell(f"{prepare}; {daemon} &> ~/log < /dev/null & server=$!")
    wait_for(lambda: ":8312" in host.shell("ss -tln"), "the join port")


def lose(host: containers.Container, paths: str = "") -> None:
    host.shell(f"kill -9 $server; wait $server || true; rm -rf /var/lib/coordd {paths}")


def back_up(alpha: containers.Container, command: str = SOLO) -> None:
    start(alpha, command)
    assert result(alpha, command)["finished"]
    alpha.shell("coordctl kv put color red; mkdir ~/copy; coordctl backup save --keep 2 ~/copy")


def assert_refused(host: containers.Container, command: str, message: str, status: int = 2, ticket: str = "") -> None:
    state = f"({FILES} -exec stat -c '%n %a %u %i %y' {{}} + ; ls /var/lib) 2> /dev/null || true"
    before = host.shell(state)
    assert message in run(host, command, ticket, status)
    assert host.shell(state) == before


def restore(site: Hosts) -> str:
    """Return the servers' ticket."""
    alpha, *others = site.values()
    ticket = result(alpha, RESTORE)["server_ticket"]
    assert_refused(alpha, RESTORE.partition(" --restore")[0], "a restore has begun")
    for host in others:
        start(host, SERVER, ticket)
    start(alpha, RESTORE)
    for host in others:
        assert result(host, f"{SERVER} --foreground")["finished"]
    outcome: dict[str, Any] = result(alpha, RESTORE)
    assert (sorted(outcome["voters"]), "agent_ticket" in outcome) == (list(site), True)
    for host, command in zip(site.values(), (RESTORE, SERVER, SERVER), strict=True):
        assert host.shell("cat /etc/coordd/cluster-id").strip() == outcome["cluster_id"]
        assert not {"restore.ticket", "management.token"} & {*host.shell("ls /etc/coordd").split()}
        assert not result(host, command, ticket)["changed"]
    assert alpha.shell("coordctl kv get color").strip() == "red"
    return str(ticket)


def test_cluster_is_restored_on_new_hosts_and_again_on_the_same(site: Hosts) -> None:
    alpha, beta, gamma = site.values()
    back_up(alpha)
    alpha.shell("cp /etc/coordd/cluster.secret ~; mv ~/root.token ~/stored")
    lose(alpha, "/etc/coordd ~/.config /var/lib/coordd-backups")
    assert_refused(alpha, RESTORE, "put back /etc/coordd/cluster.secret and")
    alpha.shell("install -D -m 666 -o 1000 ~/cluster.secret /etc/coordd/cluster.secret; echo wrong > ~/root.token")
    assert_refused(alpha, RESTORE, "has the wrong token")
    alpha.shell("install -m 644 -o 1000 ~/stored ~/root.token; head -c 300 ~/copy/*.snap > ~/damaged")
    assert_refused(alpha, SOLO, "add --restore")
    assert_refused(alpha, RESTORE.replace("~/copy", "~/damaged"), "damaged", 1)
    assert_refused(alpha, f"{RESTORE} --dry-run", "would be built", 0)
    first = restore(site)
    assert alpha.shell("stat -c %a:%u ~/root.token /etc/coordd/cluster.secret").split() == ["600:0"] * 2
    assert_refused(alpha, f"{RESTORE} --at 5", "has data of the cluster")

    alpha.shell("rm ~/copy/*; coordctl backup save --keep 2 ~/copy")
    lose(alpha)
    assert_refused(alpha, RESTORE, "beta answers at")
    lose(gamma)
    beta.shell("kill -9 $server; wait $server || true")
    assert_refused(beta, SERVER, "has data of the cluster", ticket=result(alpha, RESTORE)["server_ticket"])
    beta.shell("rm -r /var/lib/coordd")
    ticket = restore(site)

    lose(gamma)
    assert_refused(gamma, SERVER, "not the restored", ticket=first)
    start(gamma, SERVER, ticket)
    assert "--replaces gamma" in result(gamma, SERVER, ticket)["add_peer"]
    wait_for(lambda: "removed from" in alpha.shell("coordctl operator raft remove-peer gamma || true"), "the removal")
    assert "add_peer" in result(gamma, SERVER, ticket)
    assert result(alpha, RESTORE)["finished"]
    wait_for_voters(alpha, ["alpha", "beta"])


def test_single_server_behind_nat_is_restored_despite_kills(site: Hosts) -> None:
    alpha, command = site["alpha"], "coordctl setup cluster prod alpha=192.0.2.1"
    assert "not an address of this host" in alpha.shell(f"{command} --dry-run")
    back_up(alpha, command)
    assert_refused(alpha, command := f"{command} --restore ~/copy", "has data of the cluster")
    lose(alpha, "/etc/coordd/{server.toml,cluster-id,backup.*} ~/.config")
    killed = command.replace("coordctl", f"python {Path(__file__).with_name('killed.py')} after")
    for _ in range(5):  # the last kills interrupt the build, which starts over
        alpha.shell(f"{killed} || test $? = 137")
    start(alpha, command)
    assert any("unharmed" in alpha.shell(f"{killed} && echo unharmed || test $? = 137") for _ in range(20))
    assert alpha.shell("coordctl kv get color").strip() == "red"
    alpha.shell("coordctl setup ticket agent; coordctl setup backups")


def test_new_server_works_after_all_listed_ones_have_left(site: Hosts) -> None:
    alpha, beta = site["alpha"], site["beta"]
    back_up(alpha)
    start(beta, SERVER, result(alpha, "coordctl setup ticket server")["server_ticket"])
    alpha.shell(f"{result(beta, SERVER)['add_peer']} --replaces alpha")
    peers = "coordctl operator raft list-peers || true"
    wait_for(lambda: re.findall(r"(\w+) +\S+:8310", beta.shell(peers)) == ["beta"], "alpha to leave")
    lose(alpha)
    beta.shell("coordctl members; coordctl setup ticket server; coordctl setup server < /dev/null")
    assert "HOME=/run/home" in beta.shell("env -u HOME coordctl members || true")


def test_first_host_replaces_its_lost_management_token(site: Hosts) -> None:
    alpha, section = site["alpha"], ("access.md", "If the management token is lost")
    back_up(alpha)
    alpha.shell("sed -i 's/^token_file/#&/' ~/.config/coordd/coordctl.toml")
    (index,) = re.findall(r"reset index: (\d+)", alpha.shell(f"rm ~/root.token; ({snippet(*section)}\n) || true"))
    assert "default allow" not in alpha.shell(snippet(*section, "RESET_INDEX").replace("RESET_INDEX", index))
    alpha.shell("coordctl acl token list --token-file ~/new-root.token")


def test_first_host_is_rebuilt_after_a_quorum_loss(site: Hosts) -> None:
    alpha, beta = site["alpha"], site["beta"]
    back_up(alpha)
    start(beta, SERVER, result(alpha, "coordctl setup ticket server")["server_ticket"])
    alpha.shell(result(beta, SERVER)["add_peer"])
    wait_for_voters(alpha, ["alpha", "beta"])
    beta.shell(f"mkdir -p ~/stored; cd; echo {alpha.shell('cat ~/root.token').strip()} > stored/root.token")
    lose(alpha, "/etc/coordd ~/.config ~/root.token /var/lib/coordd-backups")
    beta.shell("kill $server; wait $server")

    (survivor,) = re.findall(r"^survivor +(\S+)$", beta.shell(snippet(*QUORUM_LOSS)), re.MULTILINE)
    beta.shell(f"echo prod | coordctl operator recover {survivor} --write")
    start(beta, SERVER)
    print_ticket, set_up = (snippet(*QUORUM_LOSS, command) for command in ("setup ticket", "setup server"))
    start(alpha, set_up, result(beta, print_ticket)["server_ticket"])
    add_peer = result(alpha, set_up)["add_peer"]
    assert "permission denied" in beta.shell(add_peer, 4)
    beta.shell(snippet("recovery.md", "Replace a lost server", "root.token"))
    beta.shell(add_peer)
    wait_for_voters(beta, ["alpha", "beta"])
    assert beta.shell("coordctl kv get color").strip() == "red"


_DATE_AHEAD = """
import glob, io, msgspec
from coordd.backups import archive_file
archive = archive_file.read(open(glob.glob("/run/home/copy/*.snap")[0], "rb"), state := io.BytesIO())
state.seek(0)
with open("/run/home/ahead.snap", "wb") as out:
    archive_file.write(out, msgspec.structs.replace(archive.meta, time=archive.meta.time + 10**14), state)
"""


def test_restore_needs_an_option_for_a_wrong_clock_and_ignores_the_shells_variables(site: Hosts) -> None:
    alpha = site["alpha"]
    back_up(alpha)
    lose(alpha)
    alpha.shell(f"{sys.executable} -c '{_DATE_AHEAD}'")
    command = f"COORDD_DATA_DIR=/run/elsewhere {SOLO} --restore ~/ahead.snap"
    assert_refused(alpha, command, "set the clock, or pass --lower-indexes", 1)
    start(alpha, f"{command} --lower-indexes")
    assert result(alpha, f"{command} --lower-indexes")["finished"]
    assert alpha.shell("coordctl kv get color").strip() == "red"

"""Runs the migration by hand on systemd hosts with a real Consul 1.8.7: on one host with the example
site, and on three servers and a client that are in use."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.compat.clients.example_site import TEAM, copy_for_consul
from tests.e2e.manual.pages import secret_in, snippet
from tests.e2e.systemd import anonymous, consul_workload
from tests.e2e.systemd.consul_site import (
    BUSY,
    DRAINED,
    PROGRAM_TOKEN,
    consul_has_quorum,
    get,
    start_consul,
    start_consul_cluster,
    wait_for_workload,
)
from tests.e2e.systemd.guide import NUMBERS, SERVERS
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import ROOT, installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]

AGENTS = (ROOT / "docs/agents.md").read_text(encoding="utf-8")


class Command(NamedTuple):
    step: int
    host: str
    line: str


def commands() -> Iterator[Command]:
    """Yield each command of the page's numbered steps, once for each host that its block names."""
    page = (ROOT / "docs/reference/consul-migration.md").read_text(encoding="utf-8")
    for step, section in re.findall(r"^### (\d)\. (.*?)(?=^##)", page, re.MULTILINE | re.DOTALL):
        for names, block in re.findall(r"^```sh (.+)\n((?:.*\n)*?)```$", section, re.MULTILINE):
            for name in names.split():
                yield from (Command(int(step), name, line) for line in re.sub(r"\\\n +", "", block).splitlines())


class Operator:
    """Types commands, and fills in their placeholders from earlier output."""

    def __init__(self, hosts: Mapping[str, Container]) -> None:
        self._hosts = hosts
        self.placeholders = {"YOUR PROGRAMS": consul_workload.UNITS}
        self.typed: list[str] = []
        self.suggested: list[str] = []
        """The commands that the imports of step 2 have printed."""

    def run(self, command: Command) -> None:
        host, line = self._hosts[command.host], command.line
        for placeholder, value in self.placeholders.items():
            line = line.replace(placeholder, value)
        self.typed.append(line)
        line += " || false"  # the shell's trap ignores a failure before `&&`
        printed = host.shell(line)
        if "list-peers" in line:
            wait_for(lambda: len(re.findall(r" (?:leader|voter) ", host.shell(line))) == len(SERVERS), "three voters")
        elif "token create" in line:
            self.placeholders["SECRET OF THE BACKUP TOKEN"] = secret_in(printed)
        elif command.step == 2 and "import consul" in line:
            steps = printed.partition("What to do next")[2]
            self.suggested += re.findall(r"^(?:here|on ).*?  +(.*?)  +\d *$", steps, re.MULTILINE)
            if key := re.search(r"(?:--public-key '|8311@)(.{40})'", steps):
                self.placeholders[f"KEY OF {command.host.upper()}"] = key[1]


def query_as_team(host: Container, when: str, answers: Path) -> None:
    command = [*host.network(), sys.executable, "-m", "tests.compat.clients.example_site", when, str(answers)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr[-4000:]}\n{host.journal()}"


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the file for Consul's responses before the migration."""
    return tmp_path_factory.mktemp("answers") / "before"


@pytest.fixture(scope="module")
def moved(
    programs: Path, consul_package: Path, answers: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Container]:
    """Yield the host after the migration."""
    with installed_hosts(tmp_path_factory.mktemp("move") / "hosts", programs, {"shop-1": 1}) as hosts:
        host = hosts["shop-1"]
        directories = [TEAM / "consul.d", TEAM / "services"]
        for directory in directories:
            shutil.copytree(directory, host.root / "etc" / "consul.d", dirs_exist_ok=True)
        copy_for_consul(directories, host.root / "srv" / "utf-8")
        start_consul(host, consul_package, "/srv/utf-8")
        query_as_team(host, "before", answers)
        own = [command for command in commands() if command.host == "alpha" and "-peer" not in command.line]
        operator = Operator({"alpha": host})
        operator.placeholders["10.0.0.1:8311"] = "127.0.0.1:8311"
        for command in own:
            operator.run(command)
        host.shell("unset COORD_TOKEN_FILE")  # the tests use Consul's management token
        yield host


def test_dns_and_http_answer_as_consul_did(moved: Container, answers: Path) -> None:
    assert "Consul v" not in moved.shell("curl --silent http://127.0.0.1:8500/v1/agent/self")
    query_as_team(moved, "after", answers)


def test_ordinary_user_runs_coordctl_over_http(moved: Container) -> None:
    """The user can access neither the agent's socket nor /etc/coordd."""

    def alive() -> list[str]:
        members = moved.shell("runuser -u nobody -- coordctl members")
        return re.findall(r"^shop-1 +(server|agent) .* alive ", members, re.MULTILINE)

    wait_for(lambda: alive() == ["server", "agent"], "both to be shown as alive")


def test_units_may_write_audit_logs(moved: Container) -> None:
    for unit, file in (("coordd", "server.toml"), ("coordd-agent", "agent.toml")):
        log = f"/var/log/coordd/{unit}.log"
        moved.shell(
            f"""printf '\\n[audit]\\nfile = "{log}"\\n' >> /etc/coordd/{file}; systemctl restart {unit}; test -e {log}"""
        )
    wait_for(lambda: "shop/limit" in moved.shell("coordctl kv list shop/ || true"), "a leader")
    moved.shell("coordctl kv put audited 1")
    wait_for(lambda: moved.shell("grep audited /var/log/coordd/coordd.log || true").strip(), "the line in the log")


def test_agent_reads_certificates_created_by_root(moved: Container) -> None:
    """The commands and settings come from docs/agents.md."""
    commands = re.sub(r"(?m)^install .*\n", "", snippet("agents.md", "HTTPS"))  # the files are created in place
    moved.shell(f"cd /etc/coordd; {commands.replace('10.0.0.21', moved.address)}")
    curl = f"curl --silent --fail --cacert ca.pem https://{moved.address}:8501/v1/status/leader"
    wait_for(lambda: moved.shell(f"{curl} || true").strip(), "an answer over HTTPS")
    moved.shell("cd")


def test_agent_joins_with_a_token_created_by_root(moved: Container) -> None:
    """The command comes from docs/agents.md. The host temporarily acts as a new one, without a token or data."""
    match = re.search(r"^coordctl acl join-token --out (\S+)$", AGENTS, re.MULTILINE)
    assert match is not None
    setting = f'join_token_file = "/etc/coordd/{match[1]}"'
    moved.shell(
        f"cd /etc/coordd; {match[0]}; systemctl stop coordd-agent; cp -a /var/lib/coordd-agent agent.toml /srv\n"
        "rm -r /var/lib/coordd-agent/*\n"
        f"sed -i -e '0,/^token_file/{{/^token_file/d}}' -e 's/^node = .*/node = \"new\"/' -e '1i {setting}' agent.toml\n"
        "systemctl start coordd-agent; cd"
    )
    wait_for(lambda: re.search(r"^new +agent .* alive ", moved.shell("coordctl members"), re.MULTILINE), "it to join")
    moved.shell(
        "systemctl stop coordd-agent; rm -r /var/lib/coordd-agent/*\n"
        "cp -a /srv/coordd-agent/. /var/lib/coordd-agent; cp -a /srv/agent.toml /etc/coordd; systemctl start coordd-agent"
    )
    wait_for(
        lambda: re.search(r"^shop-1 +agent .* alive ", moved.shell("coordctl members"), re.MULTILINE), "it to be back"
    )
    moved.shell("coordctl nodes deregister new")


# --- a cluster that is in use -------------------------------------------------------------------------------------------

LAST_STEP_OF_CONSUL = 6


class Migration(NamedTuple):
    hosts: Mapping[str, Container]
    operator: Operator
    without_quorum: list[Command]
    """The commands after which Consul had no quorum."""


@pytest.fixture(scope="module")
def migration(programs: Path, consul_package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Migration]:
    """Yield the hosts after the migration, with the workload still running."""
    with installed_hosts(tmp_path_factory.mktemp("busy") / "hosts", programs, NUMBERS) as hosts, ExitStack() as stack:
        start_consul_cluster(hosts, consul_package)
        for name in BUSY:
            consul_workload.start_programs(hosts[name], PROGRAM_TOKEN)
            stack.enter_context(consul_workload.querying_dns(hosts[name]))
        wait_for_workload(hosts)
        operator, without_quorum, step_began = Operator(hosts), [], {}
        for command in commands():
            step_began.setdefault(command.step, time.monotonic())
            if "raft bootstrap" in command.line:
                address = f"{hosts['alpha'].address}:8311"
                with anonymous.polling(hosts["h1"], operator.placeholders["KEY OF ALPHA"], [address]):
                    operator.run(command)
            else:
                operator.run(command)
            if command.step < LAST_STEP_OF_CONSUL and not consul_has_quorum(hosts):
                without_quorum.append(command)
        print(f"{len(operator.typed)} commands; writers stopped for {step_began[8] - step_began[3]:.0f} s")
        wait_for_workload(hosts)
        yield Migration(hosts, operator, without_quorum)


def test_no_acknowledged_write_is_lost(migration: Migration) -> None:
    acknowledged = {key for name in BUSY for key in consul_workload.acknowledged_keys(migration.hosts[name])}
    assert acknowledged - set(json.loads(get(migration.hosts["alpha"], "kv/app/?keys"))) == set()


def test_lock_holders_never_overlap(migration: Migration) -> None:
    assert consul_workload.overlapping_holders(migration.hosts[name] for name in BUSY) == []


def test_consul_keeps_its_quorum_until_its_last_step(migration: Migration) -> None:
    assert migration.without_quorum == []


def test_drained_instance_never_returns_to_dns(migration: Migration) -> None:
    hosts = migration.hosts
    for name in BUSY:
        assert hosts[DRAINED].address not in set(" ".join(consul_workload.dns_answers(hosts[name])).split())
    checks = {check["CheckID"] for check in json.loads(get(hosts["alpha"], f"health/node/{DRAINED}"))}
    assert checks == {"serfHealth", "_service_maintenance:web"}


def test_printed_commands_are_those_of_the_page(migration: Migration) -> None:
    """The page exports the token, which the printed commands pass as an option."""
    suggested = {line.removesuffix(" --token-file ~/root.token") for line in migration.operator.suggested}
    assert len(suggested) == 10
    assert suggested <= set(migration.operator.typed)


def test_migration_ends_with_access_control_and_backups(migration: Migration) -> None:
    alpha = migration.hosts["alpha"]
    assert "403" in alpha.shell("curl -s -w '%{http_code}' -X PUT 127.0.0.1:8500/v1/kv/app/anonymous")
    assert "bootstrap" not in alpha.shell("coordctl operator autopilot || true")
    alpha.shell("systemctl is-active coordd-backup.timer; coordctl backup check /var/lib/coordd-backups")
    wait_for(lambda: alpha.shell("grep -l app/h1- /var/lib/coordd-backups/*.log || true").strip(), "an archived write")


@pytest.mark.needs("rclone")
def test_off_site_copies_work_with_static_keys(migration: Migration) -> None:
    alpha = migration.hosts["alpha"]
    alpha.shell(
        "install -d -o coordd /srv/offsite /etc/systemd/system/coordd-backup-copy.service.d\n"
        "printf '[Service]\\nReadWritePaths=/srv/offsite\\n' > /etc/systemd/system/coordd-backup-copy.service.d/a.conf\n"
        "(umask 077; printf '[offsite]\\ntype = alias\\nremote = /srv/offsite\\n' > /etc/coordd/rclone.conf)\n"
        "systemctl daemon-reload"
    )
    alpha.shell(snippet("reference/manual-installation.md", "Backups"))
    alpha.shell("systemctl is-active coordd-backup-copy.timer; coordctl backup check /srv/offsite/prod/*/")


def test_dependent_unit_does_not_start_consul(migration: Migration) -> None:
    h1 = migration.hosts["h1"]
    h1.shell("systemctl stop coordd-agent; systemd-run --wait --property={Requires,After}=consul.service true")
    assert h1.shell("systemctl show -P ActiveState consul coordd-agent").split() == ["inactive", "active"]


def test_going_back_after_the_last_step(migration: Migration) -> None:
    """This test ends coordd's cluster, so it must be the last."""
    hosts = migration.hosts
    for name in BUSY:
        hosts[name].shell(f"systemctl stop {consul_workload.UNITS}")
    hosts["alpha"].shell("systemctl disable --now coordd-backup.timer coordd-backup-log coordd-backup-copy.timer")
    for host in hosts.values():
        host.shell(snippet("reference/consul-migration.md", "Going back by hand"))
    for name in SERVERS:
        hosts[name].shell(snippet("reference/consul-migration.md", "Going back by hand", "disable --now coordd"))
    wait_for(lambda: consul_has_quorum(hosts), "Consul's quorum")
    for name in BUSY:
        hosts[name].shell(f"systemctl start {consul_workload.UNITS}")
    wait_for_workload(hosts)
    assert consul_workload.acknowledged_keys(hosts["h1"])[0] in get(hosts["alpha"], "kv/app/?keys")
    test_lock_holders_never_overlap(migration)
    assert "web" in hosts[DRAINED].shell("consul maint")

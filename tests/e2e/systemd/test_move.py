"""Runs the three migration commands of docs/from-consul.md on a systemd host with a real Consul 1.8.7."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.clients.example_site import MANAGEMENT, TEAM, copy_for_consul
from tests.e2e.manual.pages import snippet
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import ROOT, installed_hosts
from tests.support.packages import LeftOutError, debian_program
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]

CONSUL = """
dpkg-deb --fsys-tarfile /srv/consul.deb | tar --extract --directory / --keep-directory-symlink --exclude './etc/*'
useradd --system --home-dir /var/lib/consul consul
chown consul /var/lib/consul
echo 'DAEMON_ARGS="-data-dir=/var/lib/consul -config-dir=/srv/utf-8"' > /etc/default/consul
systemctl daemon-reload
systemctl enable --now consul
"""
"""Installs the package's programs and unit without its scripts, which depend on unrelated packages."""


AGENTS = (ROOT / "docs/agents.md").read_text(encoding="utf-8")


def commands() -> list[str]:
    page = (ROOT / "docs/from-consul.md").read_text(encoding="utf-8")
    match = re.search(r"^```sh\n((?:.*\n)*?)```$", page, re.MULTILINE)
    assert match is not None
    return match[1].splitlines()


def query_as_team(host: Container, when: str, answers: Path) -> None:
    command = [*host.network(), sys.executable, "-m", "tests.compat.clients.example_site", when, str(answers)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr[-4000:]}\n{host.journal()}"


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the file for Consul's responses before the migration."""
    return tmp_path_factory.mktemp("answers") / "before"


@pytest.fixture(scope="module")
def moved(programs: Path, answers: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    """Yield the host after the migration."""
    try:
        package = next(debian_program("consul", "bullseye").parents[2].glob("*.deb"))
    except LeftOutError as gone:
        pytest.skip(str(gone))
    with installed_hosts(tmp_path_factory.mktemp("move") / "hosts", programs, {"shop-1": 1}) as hosts:
        host = hosts["shop-1"]
        directories = [TEAM / "consul.d", TEAM / "services"]
        for directory in directories:
            shutil.copytree(directory, host.root / "etc" / "consul.d", dirs_exist_ok=True)
        copy_for_consul(directories, host.root / "srv" / "utf-8")
        shutil.copyfile(package, host.root / "srv" / "consul.deb")
        host.shell(CONSUL)
        query_as_team(host, "before", answers)
        host.shell(f"export CONSUL_HTTP_TOKEN={MANAGEMENT[0][1]}")
        first, *others = commands()
        assert len(others) == 2
        assert "--encoding" in host.shell(f"{first} || true"), "one file is in a code page of Windows"
        for line in (f"{first} --encoding cp1252", *others):
            host.shell(line)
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
    """The commands come from docs/agents.md. The host temporarily acts as a new one, without a token or data."""
    match = re.search(r"^(coordctl acl join-token .*?) +# and in agent.toml: (.*)$", AGENTS, re.MULTILINE)
    assert match is not None
    moved.shell(
        f"{match[1]}; systemctl stop coordd-agent; cp -a /var/lib/coordd-agent /etc/coordd/agent.toml /srv\n"
        "rm -r /var/lib/coordd-agent/*; cd /etc/coordd\n"
        f"sed -i -e '0,/^token_file/{{/^token_file/d}}' -e 's/^node = .*/node = \"new\"/' -e '1i {match[2]}' agent.toml\n"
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

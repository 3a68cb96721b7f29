"""The three commands of docs/from-consul.md, typed on a host with systemd where a real Consul 1.8.7 has served a team."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.clients.packages import LeftOutError, debian_program
from tests.compat.clients.team import MANAGEMENT, TEAM, copy_for_consul
from tests.e2e.systemd.hosts import Host
from tests.e2e.systemd.installed import ROOT, installed_hosts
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
"""The package's own programs and unit. Its scripts need packages that have nothing to do with it."""


AGENTS = (ROOT / "docs/agents.md").read_text(encoding="utf-8")


def commands() -> list[str]:
    page = (ROOT / "docs/from-consul.md").read_text(encoding="utf-8")
    found = re.search(r"^```sh\n((?:.*\n)*?)```$", page, re.MULTILINE)
    assert found is not None
    return found[1].splitlines()


def ask_team(host: Host, when: str, answers: Path) -> None:
    asked = [*host.network(), sys.executable, "-m", "tests.compat.clients.team", when, str(answers)]
    done = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr[-4000:]}\n{host.journal()}"


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What Consul has answered."""
    return tmp_path_factory.mktemp("answers") / "before"


@pytest.fixture(scope="module")
def moved(programs: Path, answers: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    """The host after the commands."""
    try:
        package = next(debian_program("consul", "bullseye").parents[2].glob("*.deb"))
    except LeftOutError as gone:
        pytest.skip(str(gone))
    with installed_hosts(tmp_path_factory.mktemp("move") / "hosts", programs, {"shop-1": 1}) as found:
        host = found["shop-1"]
        directories = [TEAM / "consul.d", TEAM / "services"]
        for directory in directories:
            shutil.copytree(directory, host.root / "etc" / "consul.d", dirs_exist_ok=True)
        copy_for_consul(directories, host.root / "srv" / "utf-8")
        shutil.copyfile(package, host.root / "srv" / "consul.deb")
        host.shell(CONSUL)
        ask_team(host, "before", answers)
        host.shell(f"export CONSUL_HTTP_TOKEN={MANAGEMENT[0][1]}")
        first, *others = commands()
        assert len(others) == 2
        assert "--encoding" in host.shell(f"{first} || true"), "one file is in a code page of Windows"
        for line in (f"{first} --encoding cp1252", *others):
            host.shell(line)
        yield host


def test_dns_and_http_answer_as_consul_did(moved: Host, answers: Path) -> None:
    assert "Consul v" not in moved.shell("curl --silent http://127.0.0.1:8500/v1/agent/self")
    ask_team(moved, "after", answers)


def test_an_ordinary_user_asks_over_http(moved: Host) -> None:
    """The agent's socket is not for him, nor are the settings in /etc/coordd."""

    def alive() -> list[str]:
        shown = moved.shell("runuser -u nobody -- coordctl members")
        return re.findall(r"^shop-1 +(server|agent) .* alive ", shown, re.MULTILINE)

    wait_for(lambda: alive() == ["server", "agent"], "both to be shown as alive")


def test_the_units_may_write_audit_logs(moved: Host) -> None:
    for unit, file in (("coordd", "server.toml"), ("coordd-agent", "agent.toml")):
        log = f"/var/log/coordd/{unit}.log"
        moved.shell(
            f"""printf '\\n[audit]\\nfile = "{log}"\\n' >> /etc/coordd/{file}; systemctl restart {unit}; test -e {log}"""
        )
    wait_for(lambda: "shop/limit" in moved.shell("coordctl kv list shop/ || true"), "a leader")
    moved.shell("coordctl kv put audited 1")
    wait_for(lambda: moved.shell("grep audited /var/log/coordd/coordd.log || true").strip(), "the line in the log")


def test_the_agent_reads_certificates_that_root_has_made(moved: Host) -> None:
    """docs/agents.md, in the folder that its settings name."""
    found = re.search(r"^(coordctl tls ca create\n.*\n)```\n(?:.*\n)*?```toml\n((?:.*\n)*?)```", AGENTS, re.MULTILINE)
    assert found is not None
    make, settings = (text.replace("10.0.0.21", moved.address) for text in found.groups())
    moved.shell(f"cd /etc/coordd; {make}cat >> agent.toml <<'EOF'\n{settings}EOF\nsystemctl restart coordd-agent")
    ask = f"curl --silent --fail --cacert ca.pem https://{moved.address}:8501/v1/status/leader"
    wait_for(lambda: moved.shell(f"{ask} || true").strip(), "an answer over HTTPS")
    moved.shell("cd")


def test_an_agent_joins_with_a_token_that_root_has_fetched(moved: Host) -> None:
    """The same page. For a while the host is another one, without a token and a past."""
    found = re.search(r"^(coordctl acl join-token .*?) +# and in agent.toml: (.*)$", AGENTS, re.MULTILINE)
    assert found is not None
    moved.shell(
        f"{found[1]}; systemctl stop coordd-agent; cp -a /var/lib/coordd-agent /etc/coordd/agent.toml /srv\n"
        "rm -r /var/lib/coordd-agent/*; cd /etc/coordd\n"
        f"sed -i -e '0,/^token_file/{{/^token_file/d}}' -e 's/^node = .*/node = \"new\"/' -e '1i {found[2]}' agent.toml\n"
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

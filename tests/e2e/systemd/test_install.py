"""Runs the manual installation verbatim on four hosts with systemd and pip, and tests the installed units."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.clients.programs import documented_programs, with_long_timeouts
from tests.e2e.systemd.guide import NUMBERS, blocks, first_block, secret_in, set_up_cluster
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import ROOT, installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]


@pytest.fixture(scope="module")
def installed(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Container]]:
    """Yield the hosts after all commands of the guide have run."""
    with installed_hosts(tmp_path_factory.mktemp("install") / "hosts", programs, NUMBERS) as hosts:
        set_up_cluster(hosts)
        yield hosts


def leader(host: Container) -> str:
    """Return the leader's name, or "" if there is none."""
    match = re.search(r"^(\S+) .* leader ", host.shell("coordctl operator raft list-peers || true"), re.MULTILINE)
    return match[1] if match else ""


@pytest.mark.gate
def test_install_guide_leads_to_a_cluster_with_a_service(installed: dict[str, Container]) -> None:
    h1, alpha = installed["h1"], installed["alpha"]
    wait_for(lambda: "10.0.0.21" in h1.shell("coordctl resolve web.service.coord || true"), "web to be found")

    def roles() -> list[str]:
        peers = alpha.shell("coordctl operator raft list-peers || true")
        return sorted(re.findall(r"10\.0\.0\.\d:8310 .* (leader|voter) ", peers))

    wait_for(lambda: roles() == ["leader", "voter", "voter"], "three servers, of which one leads")


def test_ticket_of_a_cluster_that_was_installed_by_hand_admits_an_agent(installed: dict[str, Container]) -> None:
    beta = installed["beta"]
    beta.shell("coordctl setup ticket agent 2> /dev/null | coordctl setup agent")
    beta.shell("coordctl --agent /run/coordd/agent.sock leave")
    wait_for(lambda: " agent " not in beta.shell("coordctl members | grep ^beta"), "the agent to leave")
    assert "is a member" in beta.shell("coordctl setup ticket server 2> /dev/null | coordctl setup server")


def test_ordinary_user_sees_what_the_token_allows(installed: dict[str, Container]) -> None:
    """An ordinary user can't access the agent's socket."""
    h1 = installed["h1"]
    h1.shell("useradd --create-home --shell /bin/bash ann")

    def ann(lines: str, status: int = 0) -> str:
        return h1.shell(f"runuser -l ann -c {shlex.quote(lines)} 2>&1", status)

    servers = {(name, "server") for name in NUMBERS if name != "h1"}

    def alive() -> set[tuple[str, str]]:
        return set(re.findall(r"^(\S+) +(\S+) .* alive ", ann("coordctl members"), re.MULTILINE))

    wait_for(lambda: alive() == servers, "the servers alone")
    for output in (
        ann("coordctl members"),
        ann("coordctl services"),
        ann("coordctl kv get a", 4),
        ann("coordctl lock a -- true", 4),
    ):
        assert "coordctl acl token create" in output, "it says how to get a token"
    assert "10.0.0.21" in ann("coordctl resolve web.service.coord")
    secret = secret_in(installed["alpha"].shell("coordctl acl token create --policy builtin/global-read-only"))
    settings = "mkdir -p ~/.config/coordd; cd ~/.config/coordd; echo 'token_file = \"token\"' > coordctl.toml"
    ann(f"{settings}; echo {secret} > token")
    wait_for(lambda: alive() == {*servers, ("h1", "agent")}, "the agent beside them")
    wait_for(lambda: re.search(r"^web +passing", ann("coordctl services"), re.MULTILINE), "its service")


def test_ordinary_user_runs_the_manuals_python_programs(installed: dict[str, Container]) -> None:
    h1 = installed["h1"]
    h1.shell("useradd --create-home --shell /bin/bash app; ln -s /opt/coordd ~app/venv")  # the host can't reach PyPI
    create_token, run, *_ = re.findall(r"```sh\n(.*?)\n```", (ROOT / "docs/python.md").read_text(), re.DOTALL)

    def app(lines: str, status: int = 0) -> str:
        return h1.shell(f"runuser -l app -c {shlex.quote(lines)} 2>&1", status)

    def save(program: str) -> None:
        app(f"printf %s {shlex.quote(program)} > app.py")

    # The page's policy is that of its web application, and the other examples need more.
    more = 'key_prefix "" { policy = "write" } lock_prefix "" { policy = "write" } service "web" { policy = "write" }'
    create_token = create_token.replace("policy write shop '", f"policy write shop '{more}")
    app(f"umask 077; echo {secret_in(installed['alpha'].shell(create_token))} > app.token")
    wait_for(lambda: "10.0.0.21" in h1.shell("coordctl resolve web.service.coord || true"), "the agent to be ready")
    programs = documented_programs()
    save(programs["python-1"])
    assert "agent.sock: permission denied" in app(f"COORD_AGENT=/run/coordd/agent.sock {run}", 1)

    for program in programs.values():
        if "connect" not in program or "import httpx" in program:
            continue  # an example of `coordd.testing`, which starts its own cluster, or of an extra
        save(with_long_timeouts(program, ttl=600))
        if "sys.argv" in program:  # it needs three processes
            version = "v7" if "version" in program else ""
            start = f"for name in a b c; do {run} {version} $name & started+=($!); done"
            app(start + "; for pid in ${started[@]}; do wait $pid || exit; done")
        elif re.search(r"changes\(|SIGTERM|run_every", program):  # it runs until it is stopped
            app(f": > output; PYTHONUNBUFFERED=1 {run} > output 2>&1 < /dev/null & echo $! > pid")
            # The program may start watching after the first write, and to write the same value again is no change.
            write = "COORD_TOKEN_FILE=~/app.token coordctl kv put orders/1 $RANDOM > /dev/null"
            output = wait_for(lambda: app(f"{write}; cat output").strip(), "the program's output")  # noqa: B023
            app("kill $(cat pid) || { cat app.py output; false; }")
            assert re.match(r"leading \d|reporting \d|begin \d|(\d+ |\{).*orders/1", output), output
        else:
            app(run)


def test_unit_check_follows_a_real_unit(installed: dict[str, Container]) -> None:
    """The agent runs `systemctl` as its own user, within the restrictions of its unit."""
    h1, file = installed["h1"], "/run/systemd/system/job.service"

    def register(output: str) -> None:
        """Register the check anew, so that no earlier result is read."""
        h1.shell("coordctl services register job --unit job.service --interval 200ms")
        wait_for(lambda: f"job.service: {output}" in h1.shell("coordctl checks list --local"), output)
        h1.shell("coordctl services deregister job")

    h1.shell(f"printf '[Service]\\nExecStart=/bin/sleep infinity\\n' > {file}; systemctl daemon-reload")
    register("inactive (dead)")
    h1.shell(f"systemctl start job; rm {file}; systemctl daemon-reload")
    register("active (running)")
    h1.shell("systemctl stop job")
    register("there is no such unit")


def test_restart_waits_while_another_server_is_down(installed: dict[str, Container]) -> None:
    alpha, gamma = installed["alpha"], installed["gamma"]
    restart = first_block("upgrade.md", "Upgrade").splitlines()[1]
    pid = "systemctl show -P MainPID coordd"
    before = alpha.shell(pid)
    gamma.shell("systemctl stop coordd")
    alpha.shell(f"{restart.replace('5m', '1s')} || true")
    assert alpha.shell(pid) == before
    gamma.shell("systemctl start coordd")
    alpha.shell(restart)
    assert alpha.shell(pid) != before


def test_stop_hands_leadership_over(installed: dict[str, Container]) -> None:
    alpha = installed["alpha"]

    def handed_over() -> bool:
        """Return False if another server was elected just before the stop."""
        stopped = installed[wait_for(lambda: leader(alpha), "a leader")]
        stopped.shell("systemctl stop coordd")
        assert "Result=success" in stopped.shell("systemctl show -p Result coordd")
        journal = stopped.journal()
        stopped.shell("systemctl start coordd")
        return "handed over" in journal or "transfer" in journal

    wait_for(handed_over, "a stop that hands leadership over")
    wait_for(lambda: leader(alpha), "a leader")


def test_reload_uses_the_changed_file(installed: dict[str, Container]) -> None:
    alpha = installed["alpha"]
    alpha.shell("sed -i '1i log_level = \"debug\"' /etc/coordd/server.toml; systemctl reload coordd")
    wait_for(lambda: "changed=log_level" in alpha.journal(), "the reload in the journal")
    wait_for(lambda: "active" in alpha.shell("systemctl is-active coordd || true").split(), "it to be ready again")


def test_stalled_server_is_restarted(installed: dict[str, Container]) -> None:
    beta = installed["beta"]
    beta.shell(
        "mkdir -p /run/systemd/system/coordd.service.d\n"
        "printf '[Service]\\nWatchdogSec=2\\n' > /run/systemd/system/coordd.service.d/short.conf\n"
        "systemctl daemon-reload; systemctl restart coordd; kill -STOP $(systemctl show -P MainPID coordd)"
    )
    restarts = "systemctl show -P NRestarts coordd"
    wait_for(lambda: int(beta.shell(restarts)) > 0, "a restart by the watchdog")
    beta.shell("rm /run/systemd/system/coordd.service.d/short.conf; systemctl daemon-reload; systemctl restart coordd")
    wait_for(lambda: "active" in beta.shell("systemctl is-active coordd || true").split(), "it to run")


@pytest.mark.parametrize(("unit", "file"), [("coordd", "server.toml"), ("coordd-agent", "agent.toml")])
def test_invalid_configuration_is_not_restarted(installed: dict[str, Container], unit: str, file: str) -> None:
    host = installed["gamma" if unit == "coordd" else "h1"]
    host.shell(f"cp /etc/coordd/{file} ~/; echo 'wrong = 1' > /etc/coordd/{file}; systemctl restart {unit} || true")
    assert host.shell(f"systemctl is-failed {unit}").strip() == "failed"
    properties = host.shell(f"systemctl show -p NRestarts -p ExecMainStatus {unit}")
    assert {"NRestarts=0", "ExecMainStatus=2"} <= set(properties.split())
    host.shell(f"cp ~/{file} /etc/coordd/; systemctl restart {unit}")


def test_backup_units_allow_point_in_time_restore(installed: dict[str, Container]) -> None:
    """The commands come from docs/backup.md."""
    h1, directory = installed["h1"], "/var/lib/coordd-backups"
    root = f"export COORD_TOKEN={installed['alpha'].shell('cat ~/root.token').strip()}\n"
    (_, token), (_, timer) = blocks("backup.md")
    h1.shell(timer.replace("SECRET OF THE BACKUP TOKEN", secret_in(h1.shell(root + token))))
    assert "coordd-backup.timer" in h1.shell("systemctl list-timers")
    wait_for(lambda: ".log" in h1.shell(f"ls {directory}"), "a backup with a log")
    first = h1.shell(f"{root} coordctl kv put color red --output json")
    h1.shell(f"{root} coordctl kv put color blue")
    index = re.findall(r'"index": ?(\d+)', first)[0]
    restore = f"{root} coordctl backup restore {directory} --at {index} || true"
    wait_for(lambda: "restored" in h1.shell(restore), "the log to have both")
    assert h1.shell(f"{root} coordctl kv get color").strip() == "red"

"""The manual's recovery procedures on hosts with systemd and the Debian package, with encrypted copies on S3.

The tests of `site` are the steps of one history, and run in order, while an application on h1 writes and resolves.
`-s` prints the commands' output, and the seconds of writes that were lost.
"""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.debian import NEW, OLD, apt, build_package, install_debian
from tests.e2e.systemd.guide import NUMBERS, SERVERS
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import copy_sources
from tests.e2e.systemd.recovery_site import INSTALL, S3_SERVER, Site, new_site
from tests.e2e.systemd.running_application import Write, lines_of, next_write, start_application, writes
from tests.e2e.systemd.setup_guide import console, result, run, state_of, ticket_in
from tests.support import released
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "make", "mmdebstrap", "history", S3_SERVER),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("hosts"),
]

TOTAL_LOSS = "recovery.md", "Restore after a total loss"
LOST_AGENTS = "recovery.md", "Set up the agents of lost hosts"
REPLACE = "recovery.md", "Replace a lost server"
BACKUP_UNITS = ("coordd-backup.timer", "coordd-backup-log", "coordd-backup-copy.timer")
RCLONE = "rclone --config /etc/coordd/rclone.conf"
KEY = re.compile(r"report/w\d{6}")


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    root, old, new = map(tmp_path_factory.mktemp, ("debian", "old", "new"))
    install_debian(root, "rclone")
    released.unpack(old)
    build_package(old, root, OLD)
    copy_sources(new)
    build_package(new, root, NEW)
    yield root
    shutil.rmtree(root)


@pytest.fixture(scope="module")
def site(debian: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with new_site(tmp_path_factory.mktemp("recovery"), debian, NUMBERS | {"spare": 9}, NEW) as site:
        site.serve_s3()
        tickets = setup_guide.set_up(site.hosts)
        for name in ("beta", "gamma"):
            run(site.hosts[name], "coordctl setup agent", tickets.agents)
        start_application(site)
        # The manual's fetch skips the first backup, but not its log.
        site.hosts["alpha"].shell("touch -d '3 days ago' /var/lib/coordd-backups/*.snap; systemctl start coordd-backup")
        site.enable_copies()
        yield site


@pytest.fixture(scope="module")
def first_machine_id(site: Site) -> str:
    return site.hosts["beta"].shell("cat /etc/machine-id").strip()


@pytest.fixture(scope="module")
def first_id(site: Site) -> str:
    return cluster_id(site)


def cluster_id(site: Site) -> str:
    return site.hosts["alpha"].shell("cat /etc/coordd/cluster-id").strip()


def next_fencing_token(site: Site) -> int:
    command = "coordctl --token-file report.token lock nightly -- printenv COORD_LOCK_TOKEN < /dev/null"
    return int(re.findall(r"^\d+$", site.hosts["h1"].shell(command), re.MULTILINE)[0])


def keys_in(host: Container) -> set[str]:
    return set(KEY.findall(host.shell("coordctl kv list report/")))


def copied_keys(site: Site, cluster: str) -> set[str]:
    """Search the remote logs for the application's acknowledged keys, without any code of coordd.

    A log also has rejected writes, such as one that a client of the lost cluster sends after a restore.
    """
    command = f"{RCLONE} cat --include '*.log' offsite:prod/{cluster} | grep -ao 'report/w[0-9]*' || true"
    return set(KEY.findall(site.hosts["alpha"].shell(command))) & {write.key for write in writes(site)}


def wait_for_copy(site: Site) -> Write:
    """Wait until the units have copied a new write by themselves, and return that write."""
    alpha, write = site.hosts["alpha"], next_write(site)
    for unit in BACKUP_UNITS:
        alpha.shell(f"systemctl is-enabled {unit}; systemctl is-active {unit}")
    wait_for(lambda: write.key in copied_keys(site, cluster_id(site)), "the copy", timeout_s=120 + TIMEOUT_S)
    wait_for(lambda: "inactive" in alpha.shell("systemctl show -P ActiveState coordd-backup-copy"), "its success")
    return write


def remote_sizes(site: Site) -> dict[Path, int]:
    return {path: path.stat().st_size for path in site.bucket.rglob("*") if path.is_file()}


def assert_copies_only_grew(site: Site, before: dict[Path, int]) -> None:
    after = remote_sizes(site)
    assert [path for path, size in before.items() if after.get(path, -1) < size] == []


def lose_all_servers(site: Site) -> None:
    """Replace the servers with new hosts, and prepare the first one as the manual says."""
    site.replace(*SERVERS)
    site.bring_secrets(site.hosts["alpha"])
    site.hosts["alpha"].shell(snippet(*TOTAL_LOSS))


def restore(site: Site, options: str = "") -> None:
    (first, command), *others = console(*TOTAL_LOSS)
    alpha, command = site.hosts[first], f"{command} {options}"
    before = state_of(alpha)
    assert result(alpha, f"{command} --dry-run")["changed"]
    assert state_of(alpha) == before

    alpha.shell(f"(umask 077; : > ~/output); {command} > ~/output 2>&1 < /dev/null & first=$!")
    ticket = wait_for(lambda: ticket_in(alpha.shell("cat ~/output; kill -0 $first"), "server"), "the ticket")
    for name, line in others:
        assert "add-peer" not in run(site.hosts[name], line, ticket)
    print(alpha.shell("wait $first; cat ~/output"))
    assert setup_guide.voters(alpha).keys() == set(SERVERS)

    before, outcome = state_of(alpha), result(alpha, command)
    assert (outcome["changed"], outcome["finished"], state_of(alpha)) == (False, True, before)
    alpha.shell("rm -r ~/copies stored")
    for host in (site.hosts[name] for name in SERVERS):
        host.shell("grep -x 'upgrade_hold = false' /etc/coordd/server.toml", 1)
        wait_for(lambda host=host: not re.search("management|ticket", host.shell("ls /etc/coordd")), "the cleanup")
    site.hosts["beta"].shell("coordctl kv put anonymous 1", 4)


def assert_application_continues(site: Site, earlier_token: int) -> None:
    h1 = site.hosts["h1"]
    assert next_write(site).key in keys_in(site.hosts["alpha"])
    revisions = [write.revision for write in writes(site)]
    assert revisions == sorted(set(revisions))
    assert next_fencing_token(site) > earlier_token
    assert set(lines_of(site, "answers")) == {h1.address}
    assert h1.shell("systemctl is-active -q application; systemctl show -P NRestarts coordd-agent").strip() == "0"


def test_repeated_commands_keep_the_password_and_a_wrong_one_fails_the_fetch(site: Site) -> None:
    alpha = site.hosts["alpha"]
    alpha.shell(f"({site.copy_commands()}) < /dev/null || true")
    assert (alpha.root / "etc/coordd/rclone.conf").read_bytes() == site.stored["rclone.conf"]
    fetch = snippet("backup.md", "Fetch the copies").partition("coordctl")[0]
    assert fetch in snippet(*TOTAL_LOSS)
    alpha.shell(f'(export RCLONE_CONFIG_OFFSITE_PASSWORD="$(rclone obscure wrong)"\n{fetch})', 9)


@pytest.mark.usefixtures("first_machine_id")
def test_total_loss_keeps_every_copied_write(site: Site, first_id: str) -> None:
    awaited = wait_for_copy(site)
    token = next_fencing_token(site)  # the copy lacks this grant
    lose_all_servers(site)
    fetched = [path.suffix for path in (site.hosts["alpha"].root / "root/copies" / first_id).iterdir()]
    assert 0 < fetched.count(".snap") < fetched.count(".log")
    acknowledged, copied = writes(site), copied_keys(site, first_id)
    restore(site)
    restored = keys_in(site.hosts["alpha"])
    assert awaited.key in copied
    assert copied <= restored
    kept = [write for write in acknowledged if write.key in restored]
    assert kept == acknowledged[: len(kept)]
    assert_application_continues(site, token)
    print(f"kept {len(kept)} of {len(acknowledged)} writes, and lost {acknowledged[-1].time - kept[-1].time:.1f} s")


def set_identity(host: Container, machine_id: str) -> None:
    """Let an agent prove only this machine id. The agents of all containers see one boot id, and may
    see one machine id."""
    host.shell(
        f"echo {machine_id} > /etc/machine-id\n"
        "mkdir -p /etc/systemd/system/coordd-agent.service.d\n"
        "printf '[Service]\\nProcSubset=pid\\n' > /etc/systemd/system/coordd-agent.service.d/boot-id.conf\n"
        "systemctl daemon-reload"
    )


def test_agents_are_set_up_on_rebuilt_hosts(site: Site, first_machine_id: str) -> None:
    (first, free_name), (_, print_ticket), (rebuilt, set_up) = console(*LOST_AGENTS)
    alpha, beta, token = site.hosts[first], site.hosts["beta"], next_fencing_token(site)
    set_identity(site.hosts[rebuilt], "0123456789abcdef" * 2)
    alpha.shell(free_name)
    ticket = ticket_in(alpha.shell(print_ticket), "agent")
    assert "gamma has joined" in run(site.hosts[rebuilt], set_up, ticket)

    set_identity(beta, first_machine_id)
    assert "beta has joined" in run(beta, set_up, ticket)
    assert_application_continues(site, token)


def test_second_restore_of_the_same_copy_has_higher_numbers_again(site: Site, first_id: str) -> None:
    second_id, discarded, token = cluster_id(site), next_write(site), next_fencing_token(site)
    lose_all_servers(site)
    alpha, sizes = site.hosts["alpha"], remote_sizes(site)
    assert all(path.read_bytes().startswith(b"RCLONE\0\0") for path, size in sizes.items() if size), "encrypted"
    refusal = run(alpha, console(*TOTAL_LOSS)[0][1], status=2)
    assert all(text in refusal for text in (first_id, second_id, "--cluster")), refusal
    restore(site, f"--cluster {first_id}")
    restored = keys_in(alpha)
    assert copied_keys(site, first_id) <= restored
    assert discarded.key not in restored
    assert_application_continues(site, token)
    wait_for_copy(site)
    assert_copies_only_grew(site, sizes)


def test_replaced_backup_host_continues_the_copies(site: Site) -> None:
    token = next_fencing_token(site)
    (running, print_ticket), (lost, set_up) = console(*REPLACE)
    site.replace(lost)
    host, sizes = site.hosts[lost], remote_sizes(site)
    printed = run(host, set_up, ticket_in(site.hosts[running].shell(print_ticket), "server"))
    site.bring_secrets(host, "root.token", "rclone.conf")
    host.shell(snippet(*REPLACE, "root.token"))
    (add_peer,) = re.findall(r"^coordctl operator raft add-peer .*", printed, re.MULTILINE)
    wait_for(lambda: "learner" in host.shell(f"{add_peer} || true"), "add-peer")
    print(printed, host.shell(snippet(*REPLACE, "--copy-to")))
    host.shell(f"coordctl operator raft can-stop {running} --wait 5m")
    host.shell("env -u COORD_TOKEN_FILE coordctl acl token list")
    cluster, servers = setup_guide.SETUP_CLUSTER.split(" prod ")
    respelled = " ".join(f"{server}:8312" for server in reversed(servers.split()))
    for command in (setup_guide.SETUP_CLUSTER, f"{cluster} prod {respelled}"):
        assert not result(host, command)["changed"]
    wait_for_copy(site)
    assert_copies_only_grew(site, sizes)
    assert_application_continues(site, token)


def test_name_without_an_ipv4_address_gets_a_warning(site: Site) -> None:
    spare = site.hosts["spare"]
    spare.shell("echo fd00::9 spare.test >> /etc/hosts")
    before = state_of(spare)
    assert "only IPv6" in run(spare, "coordctl setup cluster prod spare.test other=10.0.0.10 --dry-run")
    assert state_of(spare) == before


def test_drill_is_isolated_from_production(site: Site) -> None:
    alpha, spare, production = site.hosts["alpha"], site.hosts["spare"], cluster_id(site)
    clusters, copied = alpha.shell(f"{RCLONE} lsf offsite:prod"), copied_keys(site, production)
    token = next_fencing_token(site)
    site.bring_secrets(spare, "root.token", "rclone.conf")
    drill = snippet("production.md", "7. Practise a restore")
    printed = spare.shell(drill.replace("--restore", f"--cluster {production} --restore"))
    print(printed.partition("report/")[0])
    assert set() < copied <= set(KEY.findall(printed))
    assert re.search("warning: .*--copy-to", printed)

    spare.shell("systemctl is-enabled coordd-backup-copy.timer", 1)
    assert spare.shell("find /etc /root -name rclone.conf").strip() == ""
    assert alpha.shell(f"{RCLONE} lsf offsite:prod") == clusters
    assert spare.shell("cat /etc/coordd/cluster.secret") != alpha.shell("cat /etc/coordd/cluster.secret")
    assert_application_continues(site, token)


def test_hosts_that_an_old_release_set_up_are_unchanged_and_get_copies(debian: Path, tmp_path: Path) -> None:
    with new_site(tmp_path, debian, NUMBERS, OLD) as site:
        site.serve_s3()
        tickets = setup_guide.set_up(site.hosts)
        alpha = site.hosts["alpha"]
        list_accessors = "coordctl acl token list | cut -d ' ' -f 1"  # the other columns differ between releases
        tokens = alpha.shell(list_accessors)
        inputs = ("", tickets.servers, tickets.servers, tickets.agents)
        for (name, command), ticket in zip(setup_guide.COMMANDS, inputs, strict=False):
            host = site.hosts[name]
            apt(host, INSTALL, NEW)
            before, outcome = state_of(host), result(host, command, ticket)
            assert (outcome["changed"], outcome["finished"], state_of(host)) == (False, True, before)
        assert alpha.shell(list_accessors) == tokens

        start_application(site)
        site.enable_copies()
        write = wait_for_copy(site)
        alpha.shell(snippet("backup.md", "Fetch the copies").partition("coordctl")[0])
        alpha.shell(f"coordctl backup show ~/copies {write.key} --at latest")
        for command in (setup_guide.SETUP_CLUSTER, snippet("production.md", "3. Save hourly backups").strip()):
            assert not result(alpha, command)["changed"]

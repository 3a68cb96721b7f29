"""Runs the migration of docs/from-etcd.md and its rollback under a workload, between a real etcd 3.5 with users and
the cluster of docs/install.md. The page decides the order of the commands, and when the programs stop."""

import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from coordd.processes.children import Daemon
from tests.e2e.keys.etcd_workload import LOCK, Workload, repeating
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import DOCS, snippet
from tests.e2e.manual.steps import create_admin_token
from tests.support.packages import debian_program
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.extended, pytest.mark.needs("apt-get")]
MIGRATE = "from-etcd.md", "Migrate the data"
OLD_USER = "root:secret"
ODD_KEYS = r'"bin\x00\xff"', r'"two\nlines"', r'"-a \"b\" \\c "'
"""Keys in the syntax of `etcdctl txn`."""


def switch_over_steps() -> list[tuple[str, list[str]]]:
    """Return the text and the commands of each numbered step."""
    section = (DOCS / MIGRATE[0]).read_text().partition(f"# {MIGRATE[1]}\n")[2].partition("\n##")[0]
    steps = []
    for step in re.findall(r"^\d\. .*\n(?:(?:   .*)?\n)*", section, re.MULTILINE):
        code = re.findall(r"```sh\n(.*?) *```|`(kill [^`]+)`", step, re.DOTALL)
        commands = [line for block, inline in code for line in re.split(r"(?<!\|)\n", textwrap.dedent(block) or inline)]
        steps.append((" ".join(step.split()), list(filter(None, commands))))
    return steps


def swap_clusters(command: str) -> str:
    return re.sub(r"\b(old|etcdctl)\b", lambda name: "etcdctl" if name[0] == "old" else "old", command)


class Operator:
    """The shell of the page, in which `old` reaches etcd and `etcdctl` reaches coordd."""

    def __init__(self, manual: ManualCluster, prelude: str) -> None:
        self._manual = manual
        self._prelude = prelude

    def shell(self, script: str, status: int = 0) -> str:
        return self._manual.shell(self._prelude + script, status=status)

    def wait_for(self, script: str) -> None:
        wait_for(lambda: self._manual.run(self._prelude + script).returncode == 0, script)

    @contextmanager
    def background(self, job: str) -> Iterator[Callable[[str], None]]:
        """Start a job, and yield a function that runs a command in the job's shell and waits for the job to exit."""
        directory = self._manual.directory
        (last := directory / "last-command").unlink(missing_ok=True)
        script = f"""cd; set -m; trap 'kill %1' EXIT
            {self._prelude}{job}
            until [ -s {last} ]; do sleep 0.05; done; . {last}; wait"""
        command = ["bash", "-c", self._manual.translate(script)]
        shell = Daemon.start("mirror", command, directory / "mirror.log", self._manual.environment)

        def finish(line: str) -> None:
            last.write_text(line)
            shell.process.wait(TIMEOUT_S)

        try:
            yield finish
        finally:
            shell.stop()
            print(*shell.lines(), sep="\n")


def switch_over(operator: Operator, source: str, kill: Callable[[str], None], stop_writers: Callable[[], None]) -> None:
    """Follow the steps up to the start of the programs, from the cluster that the command `source` reaches.

    Before each command, the source loses a lease with a lock's key. A revocation stands for the expiry, because it
    causes the same deletion at a chosen moment.
    """

    def grant() -> str:
        return operator.shell(f"{source} lease grant 3600").split()[1]

    *steps, (last, _) = switch_over_steps()
    assert "Start the programs" in last
    expiring: list[str] = []
    surviving = grant()
    for text, commands in steps:
        if "stop the writers" in text:
            stop_writers()
            expiring = [grant() for _, later in steps for _ in later]
            for number, lease in enumerate(expiring):
                operator.shell(f"{source} put {LOCK}/expired-{number} '' --lease {lease}")
            puts = "".join(f"put --lease {surviving} -- {key} 1\n" for key in ODD_KEYS)
            operator.shell(f"{source} txn <<'END'\n\n{puts}\n\nEND")
        for command in commands if source == "old" else map(swap_clusters, commands):
            operator.shell(f"{source} lease revoke {expiring.pop(0)}")
            if command.startswith("kill"):
                kill(command)
            elif command.startswith("diff"):
                operator.wait_for(command)
            else:
                operator.shell(command)
    operator.shell(f"{source} lease revoke {surviving}")


def test_migration_and_rollback_are_safe_under_a_workload(manual: ManualCluster, tmp_path: Path) -> None:
    etcd, etcdctl = debian_program("etcd", "trixie", "etcd-server"), debian_program("etcdctl", "trixie", "etcd-client")
    old, peer, *new = (f"127.0.0.1:{port}" for port in own_ports(4))
    manual.placeholders |= {"OLD:2379": old, "127.0.0.1:2379": new[0], "/tmp/old": str(tmp_path / "restored")}
    manual.placeholders |= {"ETCDCTL_USER= ": f"ETCDCTL_USER={OLD_USER} ", "USER:PASSWORD": OLD_USER}
    serving, drained = manual.agents[0], manual.new_agent("h2")
    manual.define_web(drained)
    drained.start()
    for agent in manual.agents:
        agent.register("api")
    wait_for(lambda: serving.resolve("api") == {serving.address, drained.address}, "both instances in DNS")
    manual.shell("coordctl --token-file root.token maint --enable --service api", drained)
    for agent, address in zip(manual.agents, new, strict=True):
        agent.edit(etcd={"address": address})
        agent.restart()
    wait_for(lambda: all(agent.resolve("api") == {serving.address} for agent in manual.agents), "the maintenance")

    def resolve() -> None:
        assert [agent.resolve("api") for agent in manual.agents] == [{serving.address}] * 2

    define_old, *create_token, mirror = snippet(*MIGRATE).splitlines()
    create_admin_token(manual)
    manual.shell("\n".join(create_token), serving)
    prelude = f"""
        export PATH={etcd.parent}:{etcdctl.parent}:$PATH ETCDCTL_COMMAND_TIMEOUT={TIMEOUT_S:g}s
        export ETCDCTL_ENDPOINTS={old}  # as in the profile of an operator of etcd
        {snippet("from-etcd.md", "Enable the etcd API", "ETCDCTL_USER").splitlines()[0]}
        {define_old}
    """
    operator, workload = Operator(manual, prelude), Workload(etcdctl, tmp_path)
    manual.shell("""coordctl acl policy write job 'key_prefix "report/" { policy = "write" } session "" { policy = "write" }'
        coordctl acl token create --policy job --out job.token""")
    user = f"job:{(manual.directory / 'job.token').read_text().strip()}"
    on_etcd = workload.programs([{"ETCDCTL_ENDPOINTS": old, "ETCDCTL_USER": OLD_USER}] * 2)
    on_coordd = workload.programs([{"ETCDCTL_ENDPOINTS": address, "ETCDCTL_USER": user} for address in new])

    with ExitStack() as stack, ExitStack() as programs:
        urls = {"listen-client": old, "advertise-client": old, "listen-peer": peer}
        options = [f"--data-dir={tmp_path}/etcd", *(f"--{name}-urls=http://{url}" for name, url in urls.items())]
        stack.callback(Daemon.start("etcd", [str(etcd), "--bcrypt-cost=4", *options], tmp_path / "etcd.log", {}).kill)
        operator.wait_for("old put /app/before 1; etcdctl get /app/before")
        operator.shell(f"old user add {OLD_USER}; old user grant-role root root; old auth enable")
        wait_for_dns = stack.enter_context(repeating(resolve))

        wait_for_programs = programs.enter_context(repeating(*on_etcd))
        wait_for_programs()
        with operator.background(mirror) as kill:
            operator.wait_for("etcdctl get /app/before | grep before")
            wait_for_programs()
            assert "user name is empty" in operator.shell("unset ETCDCTL_USER; etcdctl put a 1", status=1)
            switch_over(operator, "old", kill, programs.close)
        assert {pair.key: pair.value for pair in manual.read_all()} == {"/app/before": b"1"} | workload.acknowledged

        with operator.background(snippet(*MIGRATE, "etcdctl make-mirror --")) as kill:
            programs.enter_context(repeating(*on_coordd))()
            switch_over(operator, "etcdctl", kill, programs.close)
        programs.enter_context(repeating(*on_etcd))()
        programs.close()
        lines = operator.shell("old get '' --prefix").splitlines()
        stored = {key: value.encode() for key, value in zip(lines[::2], lines[1::2], strict=True)}
        assert stored == {"/app/before": b"1"} | workload.acknowledged
        workload.assert_no_holders_overlap()
        wait_for_dns()

        operator.shell("old snapshot save old.snap; " + snippet(*MIGRATE, "old.snap").splitlines()[0])
        assert (tmp_path / "restored" / "member").is_dir()

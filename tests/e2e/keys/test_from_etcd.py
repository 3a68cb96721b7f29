"""Runs the migration of docs/from-etcd.md, from a real etcd 3.5 to the cluster of docs/install.md."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.processes.children import Daemon
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.packages import debian_program
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.extended, pytest.mark.needs("apt-get", "jq")]
MIGRATE = "from-etcd.md", "Migrate the data"


def test_migration_copies_the_keys_and_opens_none(manual: ManualCluster, tmp_path: Path) -> None:
    etcd, etcdctl = debian_program("etcd", "trixie", "etcd-server"), debian_program("etcdctl", "trixie", "etcd-client")
    old, peer, new = (f"127.0.0.1:{port}" for port in own_ports(3))
    manual.placeholders |= {"OLD:2379": old, "127.0.0.1:2379": new, "/tmp/old": str(tmp_path / "restored")}
    manual.agents[0].edit(etcd={"address": new})
    manual.agents[0].restart()
    define_old, *create_token, mirror = snippet(*MIGRATE).splitlines()
    manual.shell("\n".join(create_token))
    shell = f"""
        export PATH={etcd.parent}:{etcdctl.parent}:$PATH ETCDCTL_COMMAND_TIMEOUT={TIMEOUT_S:g}s
        export ETCDCTL_ENDPOINTS={new}
        {snippet("from-etcd.md", "Enable the etcd API", "ETCDCTL_USER").splitlines()[0]}
        {define_old}
    """

    def succeeds(script: str) -> bool:
        return manual.run(shell + script).returncode == 0

    with ExitStack() as stack:
        urls = {"listen-client": old, "advertise-client": old, "listen-peer": peer}
        options = [f"--data-dir={tmp_path}/etcd", *(f"--{name}-urls=http://{url}" for name, url in urls.items())]
        stack.callback(Daemon.start("etcd", [str(etcd), *options], tmp_path / "etcd.log", {}).kill)
        wait_for(lambda: succeeds("old put /app/before 1; etcdctl get /app/before"), "both sides")
        manual.shell(shell + "old put /app/leased 1 --lease $(old lease grant 3600 | cut -d ' ' -f 2)")
        with ExitStack() as mirroring:
            command = ["bash", "-c", manual.translate(f"cd\n{shell}{mirror} wait")]
            job = Daemon.start("mirror", command, tmp_path / "mirror.log", manual.environment)
            mirroring.callback(job.kill)
            mirroring.callback(os.killpg, job.process.pid, signal.SIGKILL)
            manual.shell(shell + "old put /app/during 2")
            wait_for(lambda: succeeds(snippet(*MIGRATE, "diff")), "equal keys")
            assert "user name is empty" in manual.shell(shell + "unset ETCDCTL_USER; etcdctl put a 1", status=1)
        manual.shell(shell + snippet(*MIGRATE, "xargs"))
        assert {pair.key: pair.value for pair in manual.read_all()} == {"/app/before": b"1", "/app/during": b"2"}

        manual.shell(shell + "old snapshot save old.snap; " + snippet(*MIGRATE, "old.snap").splitlines()[0])
        assert (tmp_path / "restored" / "member").is_dir()

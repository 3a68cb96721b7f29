"""The procedures of docs/kubernetes-recovery.md, while an anonymous client keeps trying to write."""

import re
import time

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.applications import install_restricted
from tests.compat.clients.helm.release import MANUAL, Release, Writer
from tests.compat.clients.helm.workload import CONTENDERS, DRAINED_LATER, HEALTHY, Contenders, DnsClient, start_client
from tests.support.waiting import wait_for

SERVERS = ("coordd-0", "coordd-1", "coordd-2")
DEFAULT_TTL_S = 15
STOPPED = "--set servers.stopped=true"
SERVER_CTL = f"{MANUAL['Commands without an agent'][0]}server_ctl"


def _await_agents(release: Release) -> None:
    """Wait until each agent's pod is a healthy node, and may write its node."""
    release.await_rollout()
    release.await_shell(
        "for pod in $(kubectl get pod -l app=coordd-agent -o name); do"
        " node=$(kubectl exec $pod -- printenv COORDD_AGENT_NODE) && ctl members | grep $node | grep -q alive &&"
        " kubectl exec $pod -- coordctl --token-file /token/token services register probe || exit 1; done"
    )


def _prepare_restore(release: Release, file: str) -> str:
    """Return the commands that restore a file."""
    assert file in release.follow("Restore a backup", 0)
    release.variables |= {"FILE": file, "POD": SERVERS[0]}
    return MANUAL["Restore a backup"][1]


def _start_servers(release: Release) -> None:
    release.follow("Start the servers", 0)
    release.add_servers(*(pod for pod in SERVERS if pod != release.variables["POD"]), ctl=SERVER_CTL)
    release.follow("Start the servers", 1)
    _await_agents(release)
    assert release.shell("ctl operator raft list-peers").count("coordd-") == len(SERVERS)


def _assert_closed(anonymous: Writer) -> None:
    before = anonymous.denied
    wait_for(lambda: anonymous.denied > before, "a denied write", timeout_s=START_TIMEOUT_S)
    assert not anonymous.acknowledged


def _save_backup(release: Release) -> str:
    """Run the CronJob once, and return the name of its file."""
    release.follow("Scheduled backups", 1)
    metrics = release.request("GET", "/metrics/servers", release.variables["COORD_TOKEN"])[1]
    assert re.search(r"^coordd_has_backup\S* 1", metrics, re.MULTILINE), metrics
    return release.shell("kubectl logs job/first-backup | grep -o 'state-[^ ]*\\.snap' | head -n 1")


def restore_backup(release: Release) -> None:
    """The CronJob's backup brings back keys, tokens and agents: after all volumes, and then the Secrets, were lost.

    No client is stopped for the first restore. Only the writes between the backup and the loss may be lost.
    """
    release.install()
    anonymous, writer = release.start_writer(""), release.start_writer()
    release.follow("Scheduled backups", 0)
    release.follow("Keep the Secrets", 0)
    contenders, dns = Contenders(release), DnsClient(release)
    dns.start()
    start_client(release, "long", "coordctl lock app/long --ttl 15m -- sh -c 'echo holding; sleep infinity'")
    release.await_shell("kubectl logs long | grep -q holding")
    contenders.assert_exclusive("backups are enabled")
    writer.assert_no_loss("backups are enabled")
    saved = len(writer.acknowledged)
    file = _save_backup(release)
    dns.drain(DRAINED_LATER, remaining={HEALTHY})
    contenders.assert_exclusive("after the backup")

    release.lose_volumes(*SERVERS)
    lost_at = time.monotonic()
    del writer.acknowledged[saved:]
    release.await_shell("kubectl logs coordd-0 | grep -q 'operator raft bootstrap'")
    release.follow("Stop the servers")
    release.shell(_prepare_restore(release, file))
    # The manual's wait for the longest TTL. The lock `app/long` needs none, because the backup shows it as held.
    time.sleep(max(0, lost_at + DEFAULT_TTL_S - time.monotonic()))
    assert len(writer.acknowledged) == saved, "a cluster has acknowledged writes before the restore"
    _start_servers(release)
    writer.assert_no_loss("restored after the loss of all volumes")
    contenders.assert_exclusive("restored")
    assert "not free yet" in release.fail(f"kubectl exec {CONTENDERS[0]} -- coordctl lock app/long --wait 0 -- true")
    dns.await_answer({HEALTHY})
    dns.stop()
    dns.assert_uninterrupted()
    _assert_closed(anonymous)
    assert "command=add-peer" in release.audit_log()  # `namespace` checks that the log has no token

    release.shell(f"kubectl delete pod long {' '.join(CONTENDERS)}")
    writer.stop()
    del writer.acknowledged[saved:]
    # The schedule itself, in the new cluster. It must not remove the old cluster's file.
    release.shell("upgrade --no-hooks --set backup.schedule='* * * * *' --set backup.keep=1")
    release.await_shell("kubectl get cronjob coordd-backup -o jsonpath='{.status.lastSuccessfulTime}' | grep -q .")
    _restore_into_new_release(release, file)
    writer.assert_no_loss("restored into a release with other Secrets")
    _assert_closed(anonymous)


def _restore_into_new_release(release: Release, file: str) -> None:
    """Restore in a restricted namespace with new Secrets, which the backup does not know. DNS keeps its address."""
    read_address = MANUAL["DNS"][0]
    address = release.shell(read_address)
    release.shell("helm uninstall coordd --wait --cascade foreground; kubectl delete job --all")
    release.shell("kubectl delete pvc -l app=coordd; kubectl delete -f coordd-secrets.json")
    backups = "--set backup.enabled=true --set backup.existingClaim=coordd-backups --set backup.schedule=@yearly"
    install_restricted(release, f"{STOPPED} {backups} --set dns.clusterIP={address}", waits=False)
    assert release.shell(read_address) == address
    restore = _prepare_restore(release, file)
    assert "management token" in release.fail(restore)
    release.shell("kubectl delete secret coordd-management")
    release.shell(MANUAL["Keep the Secrets"][1], check=False)  # the other Secrets exist, and stay
    release.connect()
    release.shell(restore)
    _start_servers(release)


def recover_quorum(release: Release) -> None:
    """One server's volume is enough to bring the cluster back."""
    release.install()
    anonymous, writer = release.start_writer(""), release.start_writer()
    writer.assert_no_loss("installed")
    writer.stop()
    release.shell("ctl operator raft can-stop coordd-2 --wait 1m")  # so coordd-1 has all writes
    release.variables["POD"] = "coordd-1"
    release.lose_volumes("coordd-0", "coordd-2")

    heading = "Recover from quorum loss"
    release.follow("Stop the servers")
    survivor = release.follow(heading, 0).split()[-1]
    release.shell(f"SURVIVORS={survivor}\necho main | {MANUAL[heading][1]}")
    _start_servers(release)
    writer.assert_no_loss("recovered from one volume")
    _assert_closed(anonymous)

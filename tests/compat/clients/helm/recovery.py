"""The procedures of docs/kubernetes-recovery.md, while an anonymous client keeps trying to write."""

import http.client
import re

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.applications import install_restricted
from tests.compat.clients.helm.release import MANUAL, Release, Writer
from tests.support.waiting import wait_for

SERVERS = ("coordd-0", "coordd-1", "coordd-2")
SERVER_CTL = f"{MANUAL['Commands without an agent'][0]}server_ctl"


def _await_agents(release: Release) -> None:
    """Wait until each agent's pod is a healthy node, and may write its node."""
    release.await_rollout()
    release.await_shell(
        "for pod in $(kubectl get pod -l app=coordd-agent -o name); do"
        " node=$(kubectl exec $pod -- printenv COORDD_AGENT_NODE) && ctl members | grep $node | grep -q alive &&"
        " kubectl exec $pod -- coordctl --token-file /token/token services register probe || exit 1; done"
    )


def _await_new_cluster(release: Release) -> None:
    is_ready = "kubectl wait --for=condition=Ready pod -l app=coordd --timeout=1s"
    has_heard = "kubectl logs -l app=coordd | grep -q -- 'bootstrap --force'"
    release.await_shell(f"{is_ready} || {{ {has_heard} && {{ {SERVER_CTL} operator raft bootstrap --force; }}; }}")
    release.await_status(http.client.NOT_FOUND, "GET", "/v1/kv/load/?keys", release.variables["COORD_TOKEN"])


def _prepare_restore(release: Release, file: str) -> str:
    """Return the commands that restore a file."""
    assert file in release.follow("Restore a backup", 0)
    release.variables["FILE"] = file
    return MANUAL["Restore a backup"][1]


def _assert_closed(anonymous: Writer) -> None:
    before = anonymous.denied
    wait_for(lambda: anonymous.denied > before, "a denied write", timeout_s=START_TIMEOUT_S)
    assert not anonymous.acknowledged


def restore_backup(release: Release) -> None:
    """The CronJob's backup brings back keys, tokens and agents: after all volumes, and then the Secrets, were lost."""
    install_restricted(release)
    anonymous, writer = release.start_writer(""), release.start_writer()
    release.follow("Scheduled backups", 0)
    writer.assert_no_loss("backups are enabled")
    writer.stop()
    release.follow("Scheduled backups", 1)
    file = release.shell("kubectl logs job/first-backup | grep -o 'state-[^ ]*\\.snap' | head -n 1")
    metrics = release.request("GET", "/metrics/servers", release.variables["COORD_TOKEN"])[1]
    assert re.search(r"^coordd_has_backup\S* 1", metrics, re.MULTILINE), metrics
    release.follow("Keep the Secrets", 0)

    release.lose_volumes(*SERVERS)
    release.variables["POD"] = SERVERS[0]
    _await_new_cluster(release)
    _assert_closed(anonymous)
    # The schedule itself, in the new cluster, with its initial token. It must not remove the old cluster's file.
    release.shell("upgrade --no-hooks --set backup.schedule='* * * * *' --set backup.keep=1")
    release.await_shell("kubectl get cronjob coordd-backup -o jsonpath='{.status.lastSuccessfulTime}' | grep -q .")
    release.shell("upgrade --no-hooks --set backup.schedule=@yearly")
    release.shell(_prepare_restore(release, file))
    writer.assert_no_loss("restored after the loss of all volumes")
    _await_agents(release)

    # A new installation with new Secrets: the restore invalidates all of them.
    release.shell("helm uninstall coordd --wait --cascade foreground; kubectl delete job --all")
    release.shell("kubectl delete pvc -l app=coordd; kubectl delete -f coordd-secrets.json")
    backups = " --set backup.enabled=true --set backup.existingClaim=coordd-backups --set backup.schedule=@yearly"
    release.install(MANUAL["Install in a restricted namespace"][0].rstrip() + backups)
    assert "Secret RELEASE-management" in release.fail(_prepare_restore(release, file))
    release.shell("kubectl delete pod -l app=coordd-agent --wait=false")  # these can't get ready without a token
    release.shell("kubectl delete secret coordd-management")
    release.shell(MANUAL["Keep the Secrets"][1], check=False)  # the other Secrets exist, and stay
    release.connect()
    release.shell("upgrade --wait")
    writer.assert_no_loss("restored into a release with other Secrets")
    _await_agents(release)
    _assert_closed(anonymous)


def recover_quorum(release: Release) -> None:
    """One server's volume is enough to bring the cluster back."""
    release.install()
    anonymous, writer = release.start_writer(""), release.start_writer()
    writer.assert_no_loss("installed")
    writer.stop()
    release.shell("ctl operator raft can-stop coordd-2 --wait 1m")  # so coordd-1 has all writes
    release.variables["POD"], lost = "coordd-1", ("coordd-0", "coordd-2")
    release.lose_volumes(*lost)

    heading = "Recover from quorum loss"
    release.follow(heading, 0)
    survivor = release.follow(heading, 1).split()[-1]
    release.shell(f"SURVIVORS={survivor}\necho main | {MANUAL[heading][2]}")
    release.follow(heading, 3)
    release.await_shell("kubectl wait --for=condition=Ready pod/$POD")
    release.add_servers(*lost, ctl=SERVER_CTL)
    _await_agents(release)
    writer.assert_no_loss("recovered from one volume")
    release.shell("upgrade --wait")
    assert release.shell("ctl operator raft list-peers").count("coordd-") == len(SERVERS)
    _assert_closed(anonymous)

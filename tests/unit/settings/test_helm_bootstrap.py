"""When the Helm chart renders the Job that bootstraps a cluster. tests/compat/clients/helm/bootstrap.py runs it."""

from typing import Any

import pytest

from tests.support.helm import objects, pods, variables

pytestmark = [pytest.mark.extended, pytest.mark.needs("helm")]
JOB, AWAIT, MARKER = "Job/coordd-bootstrap", "Job/coordd-await", "Secret/coordd-bootstrapped"


def existing(kind: str, name: str, **fields: object) -> dict[str, Any]:
    return {"kind": kind, "metadata": {"name": name, "labels": {"app": name}}, **fields}


def hook(rendered: dict[str, Any]) -> tuple[set[str], int]:
    annotations = rendered["metadata"]["annotations"]
    return set(annotations["helm.sh/hook"].split(",")), int(annotations["helm.sh/hook-weight"])


SECRET, BOOTSTRAPPED = existing("Secret", "coordd"), existing("Secret", "coordd-bootstrapped")
SERVERS, CLAIM = existing("StatefulSet", "coordd"), existing("PersistentVolumeClaim", "data-coordd-2")
WAITING_JOB = existing("Job", "coordd-bootstrap", status={"active": 1})
FINISHED_JOB = existing("Job", "coordd-bootstrap", status={"succeeded": 1})


@pytest.mark.parametrize(
    "present",
    [(), (SECRET, CLAIM), (SECRET, CLAIM, SERVERS, WAITING_JOB)],
    ids=["first installation", "installation after a failed one", "upgrade after a failed installation"],
)
def test_job_bootstraps_until_the_release_has_had_a_cluster(present: tuple[dict[str, Any], ...]) -> None:
    rendered = objects(existing=present)
    assert "annotations" not in rendered[JOB]["metadata"]  # `--wait` would never reach a hook
    assert not rendered[JOB]["spec"].keys() & {"activeDeadlineSeconds", "ttlSecondsAfterFinished"}
    (await_events, await_weight), (events, weight) = hook(rendered[AWAIT]), hook(rendered[MARKER])
    assert await_events == {"post-install", "post-upgrade"}
    assert events == {*await_events, "pre-rollback"}
    assert await_weight < weight
    assert "'secretName': 'coordd-bootstrapped'" in str(rendered[JOB])


@pytest.mark.parametrize(
    ("present", "values"),
    [
        ((SECRET, SERVERS), ()),
        ((SECRET, SERVERS, FINISHED_JOB), ()),
        ((SECRET, SERVERS, existing("Job", "other-bootstrap")), ()),
        ((), ("servers.stopped=true",)),
        ((), ("servers.env.COORDD_AUTO_BOOTSTRAP=false",)),
    ],
    ids=["earlier chart", "installation that timed out", "another release", "restore", "variable"],
)
def test_upgrade_records_a_cluster_that_the_job_must_not_create(
    present: tuple[dict[str, Any], ...], values: tuple[str, ...]
) -> None:
    rendered = objects(*values, existing=present)
    assert not rendered.keys() & {JOB, AWAIT}
    assert hook(rendered[MARKER])[0] == {"pre-upgrade"}


@pytest.mark.parametrize("present", [(SERVERS,), (CLAIM,), (SERVERS, WAITING_JOB)])
def test_release_that_has_had_a_cluster_gets_no_job(present: tuple[dict[str, Any], ...]) -> None:
    assert not objects(existing=(BOOTSTRAPPED, *present)).keys() & {JOB, AWAIT, MARKER}


def test_reinstallation_without_volumes_is_refused_except_for_a_restore() -> None:
    with pytest.raises(ValueError, match=r"servers\.stopped=true.* delete secret coordd-bootstrapped"):
        objects(existing=(SECRET, BOOTSTRAPPED))
    assert JOB not in objects("servers.stopped=true", existing=(SECRET, BOOTSTRAPPED))


def test_rendering_that_may_be_applied_repeatedly_leaves_the_bootstrap_to_the_operator() -> None:
    rendered = objects("secrets.create=false", existing=None)
    assert not rendered.keys() & {JOB, AWAIT, MARKER}
    assert "operator raft bootstrap" in rendered["ConfigMap/coordd"]["data"]["bootstrap.sh"]


def test_servers_keep_their_defaults_for_bootstrap_and_hold() -> None:
    rendered = objects("servers.upgradeHold=false")  # as `--reuse-values` passes it from earlier charts
    assert variables(pods(rendered)["StatefulSet/coordd"]) == {}
    assert not any(name in rendered["ConfigMap/coordd"]["data"]["server.toml"] for name in ("bootstrap", "hold"))

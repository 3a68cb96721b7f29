"""The manual's locked job, while its node's agent is replaced."""

import json

from tests.compat.clients.helm.release import MANUAL, Release
from tests.compat.clients.helm.workload import start_client

LOCK_LOST = "6"


def _start_remote_agent(release: Release) -> None:
    """Start an agent that kube-proxy takes for another node's, because its endpoints name that node."""
    spec = json.loads(release.shell("kubectl get daemonset coordd-agent -o jsonpath='{.spec.template.spec}'"))
    spec["volumes"] = [volume for volume in spec["volumes"] if volume["name"] != "data"]
    spec["volumes"].append({"name": "data", "emptyDir": {}})
    (container,) = spec["containers"]
    container["env"] = [variable for variable in container["env"] if variable["name"] != "COORDD_AGENT_NODE"]
    container["env"].append({"name": "COORDD_AGENT_NODE", "value": "node2"})
    release.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "remote"}, "spec": spec})
    release.await_shell("kubectl wait --for=condition=Ready pod/remote")


def _add_remote_endpoints(release: Release) -> None:
    address = release.shell("kubectl get pod remote -o jsonpath='{.status.podIP}'")
    for service in ("coordd-agent", "coordd-any-agent"):
        release.create(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": f"{service}-remote", "labels": {"kubernetes.io/service-name": service}},
                "addressType": "IPv4",
                "ports": [{"name": "http", "port": 8500}],
                "endpoints": [{"addresses": [address], "nodeName": "node2", "conditions": {"ready": True}}],
            }
        )


def _exit_code(release: Release, pod: str) -> str:
    code = f"kubectl get pod {pod} -o jsonpath='{{..state.terminated.exitCode}}' | grep ."
    release.await_shell(code)
    return release.shell(code)


def replace_agent_under_lock(release: Release) -> None:
    """A job that uses `coordd-any-agent` outlasts its node's agent. A job that uses `coordd-agent` does not."""
    release.install()
    _start_remote_agent(release)
    start_client(release, "local", "coordctl lock app/local -- sh -c 'echo holding; sleep infinity'")
    release.await_shell("kubectl logs local | grep -q holding")
    until_done = "sed 's|sleep 60|until [ -e /tmp/done ]; do sleep 0.2; done|' | kubectl apply"
    release.shell(MANUAL["Run a locked job"][0].replace("kubectl apply", until_done))
    release.await_shell("kubectl logs job/report | grep -q 'fencing token'")
    for host in ("coordd-any-agent.locks", "coordd-any-agent.locks.svc.cluster.local"):
        release.shell(f"kubectl exec job/report -- env COORD_HTTP=http://{host}:8500 coordctl lock list")
    _add_remote_endpoints(release)  # only now, so that the job's connections lead to the agent that is replaced

    # The new pod starts only after the local job has lost its lock, however fast this machine is.
    patch = 'kubectl patch daemonset coordd-agent -p \'{"spec": {"template": {"spec": {"nodeSelector": %s}}}}\''
    release.shell(patch % '{"absent": "label"}')
    assert _exit_code(release, "local") == LOCK_LOST
    release.shell(patch % "null")
    release.await_rollout()
    release.await_shell("locks=$(ctl lock list) && [[ $locks == *report* && $locks != *app/local* ]]")
    release.shell("kubectl exec job/report -- touch /tmp/done")
    assert _exit_code(release, "-l job-name=report") == "0"
    print("the job kept its lock through coordd-any-agent, and lost it through coordd-agent", flush=True)

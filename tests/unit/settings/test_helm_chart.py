"""What the Helm chart renders. tests/compat/clients/helm installs it."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from coordd.server.settings import ServerSettings
from coordd.settings.config import build
from coordd.settings.environment import AGENT, SERVER, load_settings, mistyped_variables, unknown_variables
from coordd_agent.catalog.etcd_endpoint import etcd_endpoint
from coordd_agent.settings import AgentSettings
from tests.support.helm import CHART, objects, pods, render, server_settings, variables
from tests.support.released import LAST_RELEASE
from tests.unit.settings.examples import CONFIGS

pytestmark = [pytest.mark.extended, pytest.mark.needs("helm")]
EVERYTHING = (
    "acl.enabled=true",
    "prometheus.enabled=true",
    "backup.enabled=true",
    "backup.existingClaim=files",
    "etcd.enabled=true",
    "networkPolicy.enabled=true",
)
DEPLOYMENT, TLS = "agents.kind=Deployment", "tls.secretName=certificate"
ANY_AGENT = "Service/coordd-any-agent"
KEY = "{$$(NAMESPACE)$(NAMESPACE)*&<>[]}@%#:!^/"
"""A key with everything that Helm, YAML or Kubernetes could interpret."""
WITH_KEY = f"--set-literal=clusterKey={KEY}"
RESOURCES = ("servers.resources", "agents.resources", "agents.initResources", "jobs.resources", "backup.resources")
CPU_LIMITS = tuple(f"{value}.limits.cpu={cores}" for cores, value in enumerate(RESOURCES, 1))


def of_kind(kind: str, documents: list[str]) -> list[str]:
    return [document for document in documents if f"\nkind: {kind}\n" in document]


def test_mounted_secrets_are_generated_outside_the_release() -> None:
    documents = render(*EVERYTHING)
    secrets = of_kind("Secret", documents)
    used = re.findall(r"(?:secretName:|secret: \{name:|credentials: \{name:) ([\w-]+)", "".join(documents))
    assert set(used) == set(re.findall(r"^  name: (.+)", "".join(secrets), re.MULTILINE))
    assert all("helm.sh/hook: pre-install,pre-upgrade" in secret for secret in secrets if "bootstrapped" not in secret)


def test_secrets_are_generated_only_if_helm_sees_which_exist() -> None:
    with pytest.raises(ValueError, match=r"would replace coordd, coordd-agent\. .* secrets\.create=false"):
        render(existing=None)
    assert not of_kind("Secret", render("secrets.create=false", existing=None))
    assert not of_kind("Secret", render(WITH_KEY, "agents.useToken=false", existing=None))
    assert "Secret/coordd" not in objects(existing=[{"kind": "Secret", "metadata": {"name": "coordd"}}])


def test_access_control_has_no_default() -> None:
    command = ["helm", "template", "coordd", CHART, "--set=secrets.create=false"]
    assert "acl.enabled is not set" in subprocess.run(command, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize(
    ("values", "name"), [((), "blue"), (("nameOverride=kv",), "blue-kv"), (("fullnameOverride=kv",), "kv")]
)
def test_releases_share_no_object_or_directory(values: tuple[str, ...], name: str) -> None:
    rendered = objects(*EVERYTHING, "prometheus.rules=false", *values, release="blue")
    assert all(key.partition("/")[2].startswith(name) for key in rendered)
    assert all(pod["metadata"]["labels"]["app"].startswith(name) for pod in pods(rendered).values())
    text = yaml.safe_dump(rendered)
    assert f"path: /var/lib/coordd-agent.default.{name}\n" in text
    assert values == () or not re.findall(r"(?<!instance: )blue(?!-kv).*", text)


def test_longest_name_fits_every_object() -> None:
    for rendered in objects(*EVERYTHING, release="a" * 52).values():
        assert len(rendered["metadata"]["name"]) <= {"CronJob": 52, "Secret": 253}.get(rendered["kind"], 63)
        assert len(rendered["metadata"]["labels"].get("app", "")) <= 63


def test_subchart_can_be_renamed_and_switched_off(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "coordd", symlinks=True)  # as `cp -r` does
    dependency = {"name": "coordd", "version": "*", "condition": "coordd.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    values = ("global.region=eu", "coordd.image=i", "coordd.fullnameOverride=kv", "coordd.acl.enabled=true")
    rendered = objects(*values, "coordd.enabled=true", release="shop", chart=tmp_path)
    assert rendered.keys() == objects("acl.enabled=true", release="kv").keys()
    assert not objects(*values, "coordd.enabled=false", release="shop", chart=tmp_path)


@pytest.mark.needs("history")
def test_released_values_suffice(tmp_path: Path) -> None:
    """`helm upgrade --reuse-values` replaces the chart's defaults with those of the installed chart."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    released = ["git", "show", f"{LAST_RELEASE}:./values.yaml"]
    (chart / "values.yaml").write_bytes(subprocess.check_output(released, cwd=CHART))
    for values in ((), (*EVERYTHING, DEPLOYMENT, TLS), (*EVERYTHING, *CPU_LIMITS, "user.uid=1000")):
        assert objects(*values, "secrets.create=false", chart=chart) == objects(*values, "secrets.create=false")


def test_scaling_changes_no_server_or_agent_pod() -> None:
    three, five = (
        pods(objects("secrets.create=false", f"servers.replicas={count}", "servers.nodeTaintsPolicy=Honor"))
        for count in (3, 5)
    )
    assert {key for key in three if three[key] != five[key]} == {"Job/coordd-check"}


@pytest.mark.parametrize(("replicas", "policy"), [(3, "Ignore"), (5, "Honor")])
def test_spread_skips_tainted_nodes_only_for_many_servers(replicas: int, policy: str) -> None:
    pod = pods(objects(f"servers.replicas={replicas}"))["StatefulSet/coordd"]
    assert [spread["nodeTaintsPolicy"] for spread in pod["spec"]["topologySpreadConstraints"]] == [policy]


def test_hooks_before_a_sync_start_without_secrets() -> None:
    for key, pod in pods(objects(*EVERYTHING, "secrets.create=false", existing=None)).items():
        if key.startswith("Job/"):
            assert set(re.findall(r"'optional': (\w+)", str(pod))) == {str(key != "Job/coordd-acl")}, key


def test_further_initial_tokens_are_added_to_the_charts() -> None:
    pod = pods(objects("acl.enabled=true", "servers.env.COORDD_INITIAL_ACL_TOKENS=name=own"))["StatefulSet/coordd"]
    assert re.findall(r"name=([\w-]+)", variables(pod)["COORDD_INITIAL_ACL_TOKENS"]) == ["helm-agent", "own"]


def test_changed_job_has_another_name() -> None:
    def names(image: str) -> set[str]:
        rendered = objects("acl.enabled=true", "secrets.create=false", f"image={image}")
        return {job["metadata"]["name"] for key, job in rendered.items() if key.startswith("Job/")}

    assert len(names("a")) == 5
    assert names("a") == names("a")
    assert not names("a") & names("b")


def test_stopped_servers_have_no_probe_and_no_hook() -> None:
    rendered = objects(*EVERYTHING, "servers.stopped=true")
    assert not [key for key in rendered if key.startswith("Job/")]
    assert not re.findall("Probe|--config", str(rendered["StatefulSet/coordd"]))


def test_only_servers_mount_the_secret_of_a_given_key() -> None:
    rendered = objects(*EVERYTHING, WITH_KEY)
    assert "Secret/coordd" not in rendered
    for key, pod in pods(rendered).items():
        assert ("'secretName': 'coordd'" in str(pod)) == (key == "StatefulSet/coordd"), key
        if key not in ("StatefulSet/coordd", "CronJob/coordd-files"):
            assert [value for name, value in variables(pod).items() if name.endswith("CLUSTER_KEY")] == [KEY]


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
def test_agent_gets_only_the_public_key_from_an_init_container(kind: str) -> None:
    pod = pods(objects(f"agents.kind={kind}", "agents.env.COORDD_AGENT_CLUSTER_KEY=old"))[f"{kind}/coordd-agent"]
    spec = pod["spec"]
    with_secret = [c["name"] for c in spec.get("initContainers", []) + spec["containers"] if "'/secret'" in str(c)]
    assert with_secret == ["cluster-key"]
    keys = {name: value for name, value in variables(pod).items() if "KEY" in name or "SECRET" in name}
    assert keys == {"COORDD_AGENT_CLUSTER_KEY_FILE": spec["initContainers"][-1]["command"][-1].split()[-1]}


def test_deployment_meets_the_restricted_standard() -> None:
    for key, pod in pods(objects(*EVERYTHING, DEPLOYMENT, TLS)).items():
        spec = pod["spec"]
        kinds = {kind for volume in spec["volumes"] for kind in volume} - {"name"}
        assert kinds <= {"configMap", "emptyDir", "persistentVolumeClaim", "projected", "secret"}, key
        assert spec["securityContext"]["runAsNonRoot"]
        assert "tolerations" not in spec
        for container in spec.get("initContainers", []) + spec["containers"]:
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
            assert "runAsUser" not in container["securityContext"]


@pytest.mark.parametrize(
    ("values", "ports"),
    [
        ((), {8500, 2379}),
        ((TLS,), {8501, 2379}),
        ((TLS, DEPLOYMENT, WITH_KEY, "tls.verifyClients=true", "prometheus.enabled=false"), {8501, 2379}),
        ((TLS, "agents.env.COORDD_AGENT_HTTP_ADDRESS=0.0.0.0:8500"), {8501, 2379}),
        ((TLS, "tls.httpsOnly=false"), {8500, 8501, 2379}),
    ],
)
def test_services_have_exactly_the_ports_that_agents_open(values: tuple[str, ...], ports: set[int]) -> None:
    rendered = objects(*EVERYTHING, *values)
    (pod,) = (pod for key, pod in pods(rendered).items() if key.endswith("/coordd-agent"))
    environment = {"COORDD_AGENT_HTTP_ADDRESS": "0.0.0.0:8500"} | variables(pod)  # the image's
    assert unknown_variables(AgentSettings, AGENT, environment) == []
    assert mistyped_variables(AgentSettings, AGENT, environment) == {}
    assert {int(value[8:]) for value in environment.values() if value.startswith("0.0.0.0:")} == ports
    assert ("COORDD_AGENT_ETCD_TLS" in environment) == (TLS in values)
    declared = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
    services = rendered["Service/coordd-agent"]["spec"]["ports"] + rendered["Service/coordd-etcd"]["spec"]["ports"]
    assert {declared[port["targetPort"]] for port in services} == {*ports, 8600}
    assert {declared[port["targetPort"]] for port in rendered[ANY_AGENT]["spec"]["ports"]} == ports - {2379}


def test_service_reaches_any_agent_under_allowed_names() -> None:
    assert ANY_AGENT in objects("anyAgent.enabled=false")  # as `--reuse-values` passes it from earlier charts
    rendered = objects("anyAgent.serviceAnnotations.mesh=off", "clusterDomain=k8s.example")
    local, service = rendered["Service/coordd-agent"], rendered[ANY_AGENT]
    assert (local["spec"]["internalTrafficPolicy"], service["spec"].get("internalTrafficPolicy")) == ("Local", None)
    assert service["spec"]["selector"] == local["spec"]["selector"]
    assert service["metadata"]["annotations"] == {"mesh": "off"}
    hosts = variables(pods(rendered)["DaemonSet/coordd-agent"])["COORDD_AGENT_HTTP_HOSTS"].split(",")
    assert {f"coordd-any-agent.default{suffix}" for suffix in ("", ".svc", ".svc.k8s.example")} <= set(hosts)


@pytest.mark.parametrize("address", ["", "10.96.0.53", "fd00::53"])
def test_dns_service_has_the_given_address(address: str) -> None:
    assert objects(f"dns.clusterIP={address}")["Service/coordd-dns"]["spec"].get("clusterIP") == (address or None)


def containers(*values: str) -> dict[str, Any]:
    """Return all containers of all pods by name, each with the security context that it inherits."""
    result = {}
    for pod in pods(objects(*EVERYTHING, *values)).values():
        for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            assert container["name"] not in result
            context = pod["spec"]["securityContext"] | container["securityContext"]
            result[container["name"]] = container | {"securityContext": context}
    return result


def test_values_set_the_resources_of_every_container() -> None:
    """A ResourceQuota refuses a pod if any container lacks a limit. A missing request defaults to the limit."""
    rendered = containers(*CPU_LIMITS, "agents.initResources.limits.memory=64Mi")
    limits = {name: container["resources"]["limits"] for name, container in rendered.items()}
    assert all(limit.keys() == {"cpu", "memory"} for limit in limits.values())
    expected = {"coordd": 1, "agent": 2, "cluster-key": 2, "own-data": 3, "backup": 5, "files": 5}
    expected |= dict.fromkeys(("bootstrap", "await", "check", "tokens", "acl"), 4)
    assert {name: limit["cpu"] for name, limit in limits.items()} == expected


@pytest.mark.parametrize(
    ("values", "uid", "gid"),
    [
        ((), 8310, 8310),
        (('--set-json=user={"uid": 1000680000, "gid": 2000000}',), 1000680000, 2000000),  # floats, as from a file
        (("user.gid=0",), 8310, 0),
        ((DEPLOYMENT, "user.unset=true"), None, None),
    ],
)
def test_values_set_the_user_of_every_container(values: tuple[str, ...], uid: int | None, gid: int | None) -> None:
    rendered = containers(*values)
    if DEPLOYMENT not in values:
        assert f"chown {uid}:{gid} /data" in rendered.pop("own-data")["command"][-1]
    for name, container in rendered.items():
        context = container["securityContext"]
        assert [context.get(field) for field in ("runAsUser", "runAsGroup", "fsGroup")] == [uid, gid, gid], name
        assert context["runAsNonRoot"], name
        # Only the image's user can read the image's working directory.
        assert uid == 8310 or "/data" in [mount["mountPath"] for mount in container["volumeMounts"]], name


@pytest.mark.parametrize(
    ("values", "url"),
    [
        ((), "http://10.244.1.5:2379"),
        ((TLS,), "https://coordd-etcd:2379"),
        ((TLS, "agents.env.COORDD_AGENT_ETCD_ADVERTISE=etcd.example:443"), "https://etcd.example:443"),
        ((TLS, "agents.env.COORDD_AGENT_ETCD_ADVERTISE="), "https://10.244.1.5:2379"),
    ],
)
def test_agents_with_tls_advertise_the_etcd_service(values: tuple[str, ...], url: str) -> None:
    pod = pods(objects("etcd.enabled=true", WITH_KEY, *values))["DaemonSet/coordd-agent"]
    assert etcd_endpoint(load_settings(AgentSettings, None, AGENT, variables(pod)), "10.244.1.5").url == url


def test_metadata_and_volumes_reach_all_objects_and_pods() -> None:
    shared = "{0}.priorityClassName=high,{0}.podLabels.team=1,{0}.podLabels.app=x,{0}.podAnnotations.inject=false"
    volumes = "{0}.extraVolumes[0].name=more,{0}.extraVolumeMounts[0].name=more"
    rendered = objects(
        *EVERYTHING,
        "commonLabels.owner=ops,commonAnnotations.note=a: b,imagePullPolicy=Always,imagePullSecrets[0].name=pull",
        *(shared.format(part) for part in ("servers", "agents", "jobs")),
        *(volumes.format(part) for part in ("servers", "agents")),
    )
    for metadata in (value["metadata"] for value in rendered.values()):
        assert (metadata["labels"]["owner"], metadata["annotations"]["note"]) == ("ops", "a: b")
    for key, pod in pods(rendered).items():
        labels, spec, (container,) = pod["metadata"]["labels"], pod["spec"], pod["spec"]["containers"]
        assert (labels["owner"], labels["team"], labels["app"]) == ("ops", "1", key.partition("/")[2])
        assert pod["metadata"]["annotations"]["inject"] == "false"
        assert (spec["priorityClassName"], spec["imagePullSecrets"]) == ("high", [{"name": "pull"}])
        assert container["imagePullPolicy"] == "Always"
        if "Job" not in key:
            assert {"name": "more"} in spec["volumes"]
            assert {"name": "more"} in container["volumeMounts"]


def admits(policy: dict[str, Any], app: str, port: int) -> bool:
    """Return whether a NetworkPolicy admits a pod of its namespace."""

    def selects(selector: dict[str, Any]) -> bool:
        is_listed = all(app in expression["values"] for expression in selector.get("matchExpressions", ()))
        return is_listed and selector.get("matchLabels", {}).get("app", app) == app

    return any(
        (not rule.get("from") or any(selects(peer["podSelector"]) for peer in rule["from"]))
        and (not rule.get("ports") or port in [entry["port"] for entry in rule["ports"]])
        for rule in policy["spec"]["ingress"]
    )


def test_network_policy_admits_the_charts_own_pods_and_the_listed_clients() -> None:
    rendered = objects("networkPolicy.enabled=true")
    servers, agents = rendered["NetworkPolicy/coordd"], rendered["NetworkPolicy/coordd-agent"]
    apps = {pod["metadata"]["labels"]["app"] for pod in pods(objects(*EVERYTHING)).values()}
    assert {app for app in {*apps, "shop"} if not admits(servers, app, 8312)} == {"coordd-files", "shop"}
    assert all(admits(agents, "shop", port) for port in (8500, 8501, 2379, 8600))
    listed = "networkPolicy.serverClients[0].podSelector.matchLabels.app=shop"
    rendered = objects("networkPolicy.enabled=true", "--set-json=networkPolicy.agentClients=[]", listed)
    assert admits(rendered["NetworkPolicy/coordd"], "shop", 8312)
    assert [admits(rendered["NetworkPolicy/coordd-agent"], "shop", port) for port in (8500, 8600)] == [False, True]


def test_target_labels_hide_no_label_of_a_metric() -> None:
    of_operator = {"namespace", "service", "pod", "container", "endpoint"}
    texts = [(CONFIGS / name).read_text(encoding="utf-8") for name in ("prometheus-rules.yml", "grafana.json")]
    used = {label for label in of_operator if re.search(rf"labels\.{label}\b|by \([^)]*\b{label}\b", "".join(texts))}
    assert "service" in used
    for endpoint in objects(*EVERYTHING)["ServiceMonitor/coordd"]["spec"]["endpoints"]:
        (dropped,) = (step["regex"] for step in endpoint["relabelings"] if step["action"] == "labeldrop")
        # Only the metrics of services have a label `service`. Queries of the others may select by the Operator's.
        assert used & set(dropped.split("|")) == (
            used if endpoint["path"] == "/metrics/services" else used - {"service"}
        )


def test_chart_without_an_image_renders_with_a_note() -> None:
    note = "# Set the value `image`"
    with_note = "".join(render(*EVERYTHING, "image="))
    images = re.findall(r"^ *image: (.*)", with_note, re.MULTILINE)
    assert (set(images), with_note.count(note)) == ({"coordd"}, len(images))
    assert note not in "".join(render(*EVERYTHING))


@pytest.mark.parametrize("replicas", [1, 5])
def test_all_servers_bootstrap_the_cluster(replicas: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "blue-0")
    (config_map,) = of_kind("ConfigMap", render(f"servers.replicas={replicas}", release="blue"))
    settings = build(ServerSettings, server_settings(config_map), "server.toml")
    assert settings.expected_names == tuple(f"blue-{number}" for number in range(replicas))


def test_null_removes_a_variable() -> None:
    assert render(
        "servers.env.COORDD_AUTO_BOOTSTRAP=null", "agents.env.COORDD_AGENT_LOG_FORMAT=null", "secrets.create=false"
    ) == render("secrets.create=false")


def test_options_reach_the_pods() -> None:
    text = "".join(
        render(
            "servers.upgradeHold=true",
            "servers.antiAffinity=required",
            "servers.storageClass=fast",
            "servers.env.COORDD_RAFT_COMPACT_AFTER_ENTRIES=1000000",
            "agents.env.COORDD_AGENT_LOG_FORMAT=json",
            "agents.env.COORDD_AGENT_HTTP_HOSTS=consul.example",
        )
    )
    assert '{name: COORDD_UPGRADE_HOLD, value: "true"}' in text
    assert "requiredDuringSchedulingIgnoredDuringExecution" in text
    assert 'storageClassName: "fast"' in text
    assert '{name: COORDD_RAFT_COMPACT_AFTER_ENTRIES, value: "1000000"}' in text
    assert '{name: COORDD_AGENT_LOG_FORMAT, value: "json"}' in text
    (hosts,) = re.findall(r'COORDD_AGENT_HTTP_HOSTS, value: "(.*)"', text)
    assert hosts.endswith(".svc.cluster.local,consul.example")


@pytest.mark.parametrize("values", [EVERYTHING[:1], (*EVERYTHING, "acl.defaultPolicy=allow")])
def test_initial_acl_names_only_mounted_files(values: tuple[str, ...]) -> None:
    documents = render(*values)
    (servers,), (config_map,) = of_kind("StatefulSet", documents), of_kind("ConfigMap", documents)
    environment = dict(re.findall(r'name: (COORDD_\w+), value: "(.*)"', servers))
    acl = load_settings(ServerSettings, CONFIGS / "server.toml", SERVER, environment).initial_acl
    assert acl is not None
    assert acl.default_policy == ("allow" if "acl.defaultPolicy=allow" in values else "deny")
    files = {
        acl.management_token_file,
        *(file for token in acl.tokens for file in (token.token_file, token.rules_file)),
    }
    assert files == {Path("/tokens", name) for name in re.findall(r"path: ([\w.]+)\}\]", servers)}
    assert all(f"\n  {token.rules_file.name}: " in config_map for token in acl.tokens)
    assert "optional: false" not in servers  # a member starts without its initial tokens


def test_servers_need_no_token_without_acl() -> None:
    (servers,) = of_kind("StatefulSet", render("prometheus.enabled=true"))
    assert "INITIAL_ACL" not in servers
    assert "optional: false" not in servers


def test_prometheus_objects_have_all_alerts_and_their_jobs() -> None:
    documents = render(*EVERYTHING)
    (rules,), (monitor,) = of_kind("PrometheusRule", documents), of_kind("ServiceMonitor", documents)
    source = (CONFIGS / "prometheus-rules.yml").read_text(encoding="utf-8")
    assert re.findall(r"- alert: (\w+)", rules) == re.findall(r"^ *- alert: (\w+)", source, re.MULTILINE)
    jobs = re.findall(r"targetLabel: job, replacement: ([\w-]+)", monitor)
    for selector in re.findall(r'job=~"([^"]+)"', source):
        assert any(re.fullmatch(selector, job) for job in jobs), selector


@pytest.mark.parametrize(
    ("values", "release", "message"),
    [
        (("servers.replica=5",), "coordd", "replica"),
        (("servers.replicas=0",), "coordd", "replicas"),
        (("acl.defaultPolicy=none",), "coordd", "defaultPolicy"),
        (("acl.enabled=true", "agents.useToken=false"), "coordd", "requires agents.useToken"),
        ((), "coordd.blue", "invalid release name"),
        (("fullnameOverride=Blue",), "coordd", "invalid release name or name override"),
        ((), "on", "does not read it as a string"),
        (("user.uid=0",), "coordd", "uid"),
        (("user.unset=true",), "coordd", "requires agents.kind=Deployment"),
        (("dns.clusterIP=None",), "coordd", "clusterIP"),
        (("clusterKey=short",), "coordd", "clusterKey"),
        (("backup.enabled=true",), "coordd", "requires backup.existingClaim"),
        (("tls.verifyClients=true",), "coordd", "requires tls.secretName"),
        ((TLS, "tls.verifyClients=true", "prometheus.enabled=true"), "coordd", "requires a client certificate"),
    ],
)
def test_invalid_values_are_refused(values: tuple[str, ...], release: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render(*values, release=release)

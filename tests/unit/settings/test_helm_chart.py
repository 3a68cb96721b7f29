"""What the Helm chart renders. tests/compat/clients/helm.py installs it."""

import re
from pathlib import Path

import pytest

from coordd.server.settings import ServerSettings
from coordd.settings.config import build
from coordd.settings.environment import SERVER, load_settings
from tests.support.helm import render, server_settings
from tests.unit.settings.examples import CONFIGS

pytestmark = pytest.mark.needs("helm")
EVERYTHING = ("acl.enabled=true", "prometheus.enabled=true")


def of_kind(kind: str, documents: list[str]) -> list[str]:
    return [document for document in documents if f"\nkind: {kind}\n" in document]


def test_mounted_secrets_are_generated_outside_the_release() -> None:
    documents = render(*EVERYTHING)
    secrets = of_kind("Secret", documents)
    used = re.findall(r"(?:secretName:|secret: \{name:|credentials: \{name:) ([\w-]+)", "".join(documents))
    assert set(used) == set(re.findall(r"^  name: (.+)", "".join(secrets), re.MULTILINE))
    assert all('helm.sh/hook: "pre-install,pre-upgrade"' in secret for secret in secrets)


def test_releases_share_no_object_or_directory() -> None:
    text = "".join(render(*EVERYTHING, "prometheus.rules=false", release="blue"))
    assert not re.findall(r"(?:metadata: \{name|secretName|serviceName|app|^  name): coordd.*", text, re.MULTILINE)
    assert "path: /var/lib/coordd-agent.default.blue," in text


@pytest.mark.parametrize("replicas", [1, 5])
def test_all_servers_bootstrap_the_cluster(replicas: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "blue-0")
    (config_map,) = of_kind("ConfigMap", render(f"servers.replicas={replicas}", release="blue"))
    settings = build(ServerSettings, server_settings(config_map), "server.toml")
    assert settings.expected_names == tuple(f"blue-{number}" for number in range(replicas))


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
    variables = dict(re.findall(r'name: (COORDD_\w+), value: "(.*)"', servers))
    acl = load_settings(ServerSettings, CONFIGS / "server.toml", SERVER, variables).initial_acl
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
    ],
)
def test_invalid_values_are_refused(values: tuple[str, ...], release: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render(*values, release=release)

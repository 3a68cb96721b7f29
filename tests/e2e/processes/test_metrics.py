"""The metrics of real servers and agents are declared, and follow Prometheus' conventions."""

import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coordd_agent.metrics.definitions import SCRAPE_ONLY, TABLES
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.agent.consul.prometheus import samples as parse

pytestmark = pytest.mark.xdist_group("metrics")
OPTIONAL: dict[str, set[str]] = {
    "coordd": set(),
    "coordd_agent": {"etcd_ready", "certificate_expires_ms", "limit_refusals"},
}
"""Declared keys that `coordctl info` of these processes lacks."""


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ServerCluster, AgentProcess]]:
    with ServerCluster(Path(tmp_path_factory.mktemp("metrics")), 1) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "a")
        agent.start()
        try:
            with cluster.client() as client:
                for number in range(40):
                    client.kv_put(f"key{number}", b"")
            wait_for(lambda: "acl_enabled" in agent.metrics() or None, "the agent's first token lookup")
            yield cluster, agent
        finally:
            agent.stop()


def scrape(agent: AgentProcess, path: str) -> str:
    def attempt() -> str | None:
        with urllib.request.urlopen(agent.http + path, timeout=TIMEOUT_S) as response:
            text = response.read().decode()
        return (
            text if "version=" in text or path == "/metrics/services" else None
        )  # a server that is slow to respond is left out

    return wait_for(attempt, "metrics")


@pytest.mark.gate
def test_reported_and_declared_metrics_are_the_same(running: tuple[ServerCluster, AgentProcess]) -> None:
    cluster, agent = running
    reported = {"coordd": wait_for(lambda: cluster.info(cluster.servers[0]), "info"), "coordd_agent": agent.metrics()}
    for prefix, table in TABLES.items():
        declared = {
            metric.key for metric in table if metric.kind != "histogram" and metric not in SCRAPE_ONLY
        } - OPTIONAL[prefix]
        assert {key for key in reported[prefix] if "." not in key} == declared
        assert len({metric.key for metric in table}) == len(table)


def test_counters_are_exported_once_and_histograms_have_samples(running: tuple[ServerCluster, AgentProcess]) -> None:
    families = list(text_string_to_metric_families(scrape(running[1], "/metrics/servers")))
    samples = {sample.name: (family.type, sample.value) for family in families for sample in family.samples}
    kind, applied = samples["coordd_commands_applied_total"]
    assert kind == "counter"
    assert applied >= 40
    assert "coordd_commands_applied" not in samples
    histograms = {family.name for family in families if family.type == "histogram"}
    assert histograms == {f"coordd_{name}_duration_seconds" for name in ("fsync", "commit", "request", "loop_turn")}
    for name in histograms:
        assert samples[f"{name}_bucket"] == samples[f"{name}_count"]  # the last bucket is +Inf
        assert samples[f"{name}_count"][1] > 0
        assert samples[f"{name}_sum"][1] > 0


def test_processes_and_the_state_file_are_measured(running: tuple[ServerCluster, AgentProcess]) -> None:
    servers, agent = (parse(scrape(running[1], path)) for path in ("/metrics/servers", "/metrics"))
    name = (("name", "s1"),)
    for metric in ("cpu_seconds_total", "resident_memory_bytes", "open_fds", "start_time_seconds"):
        assert min(servers[f"process_{metric}", name], agent[f"process_{metric}", ()]) > 0
    assert servers["coordd_keys", name] == 40
    assert 0 < servers["coordd_state_used_bytes", name] <= servers["coordd_state_bytes", name]


@pytest.mark.parametrize(
    "path", ["/metrics", "/metrics/servers", "/metrics/services", "/v1/agent/metrics?format=prometheus"]
)
def test_metrics_have_text_format_0_0_4(running: tuple[ServerCluster, AgentProcess], path: str) -> None:
    """Unlike 1.0.0, this version allows no quoted names of metrics or labels."""
    with urllib.request.urlopen(running[1].http + path, timeout=TIMEOUT_S) as response:
        assert response.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    name, label = r"[a-zA-Z_:][a-zA-Z0-9_:]*", r'[a-zA-Z_][a-zA-Z0-9_]*="([^"\\]|\\[\\"n])*"'
    comment = rf"# HELP {name} ([^\\]|\\[\\n])*|# TYPE {name} (counter|gauge|histogram)"
    sample = rf"{name}(\{{{label}(,{label})*\}})? (NaN|[-+.e0-9]+)"
    *lines, rest = scrape(running[1], path).split("\n")
    assert [line for line in lines if not re.fullmatch(f"{comment}|{sample}", line)] == []
    assert rest == ""


@pytest.mark.needs("promtool")
def test_promtool_accepts_all_metrics(running: tuple[ServerCluster, AgentProcess]) -> None:
    for path in ("/metrics/servers", "/metrics/services", "/metrics"):
        text = scrape(running[1], path)
        done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_status_and_metrics_show_the_default_hold_even_after_finalize(
    running: tuple[ServerCluster, AgentProcess],
) -> None:
    cluster, agent = running
    for action in ("hold", "finalize"):
        run_coordctl(cluster, "operator", "upgrade", action, agent=agent)
        assert "The next upgrade will be held." in run_coordctl(cluster, "operator", "upgrade", "status", agent=agent)
        assert 'coordd_upgrade_held{name="s1"} 1.0' in scrape(agent, "/metrics/servers")

"""The shipped alerts and dashboard use existing metrics, and work for each cluster separately.

All cases of `alert_cases.py` run in one `promtool test rules`, each as its own cluster, so a rule that mixes clusters
fails. tests/e2e/monitoring has a real Prometheus.
"""

import json
import re
import subprocess
import tomllib
from collections.abc import Iterator, Mapping
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from coordd_agent.metrics.definitions import TABLES
from tests.support.monitoring import DASHBOARD, ROOT, RULES, dashboard_queries, rules
from tests.unit.settings.alert_cases import CASES, HEALTHY, Value, down

INCIDENT = range(5, 20)
"""The minutes in which a case overrides the healthy series."""
RESTART = 17
"""The minute in which all scrapes of the servers and agents return nothing."""
END = 85
AN_HOUR = {
    *("targets-disappear", "state-lost", "state-lost-before-first-scrape", "digests-differ"),
    *("bootstrapped-again", "two-cluster-ids"),
}
"""The cases whose alerts last for an hour. The others resolve by minute 40."""
ALWAYS = ("up", "coordd_up", "coordd_info", "coordd_agent_servers_connected")
"""promtool's time grows with the series, so a case has only these metrics and those that it overrides."""


def parse(text: str) -> tuple[str, dict[str, str]]:
    name, *pairs = text.split()
    return name, {label: value.replace("+/", " /") for label, _, value in (pair.partition("=") for pair in pairs)}


def selector(name: str, labels: Mapping[str, str]) -> str:
    return name + "{" + ",".join(f'{label}="{value}"' for label, value in labels.items()) + "}"


def samples(name: str, healthy: Value, incident: Value) -> str:
    """Return a series' values for each minute, in promtool's notation."""
    during = cycle(incident if isinstance(incident, tuple) else [incident])
    total, words = 0.0, []
    for minute in range(END + 1):
        value = next(during) if minute in INCIDENT else healthy
        assert not isinstance(value, tuple)
        total = total + (value or 0) if name.endswith(("_total", "_bucket")) else value or 0
        words.append("stale" if value is None or minute == RESTART else f"{total:f}")
    return " ".join(words)


def scraped(overrides: Mapping[str, Value], target: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yield the input series of one agent."""
    names = {parse(series)[0] for series in (*ALWAYS, *(overrides or HEALTHY))}
    for series, incident in {**HEALTHY, **overrides}.items():
        name, labels = parse(series)
        if name not in names:
            continue
        job = "agent" if name.startswith("coordd_agent") else "services" if "service" in labels else "servers"
        labels = {"job": f"coordd-{job}", **labels, **target}
        yield {"series": selector(name, labels), "values": samples(name, HEALTHY.get(series), incident)}


def firing(minute: int, alerts: list[dict[str, str]], matchers: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return the check that exactly these alerts fire."""
    query = selector("ALERTS", {"alertstate": "firing", **(matchers or {})})
    return {
        "expr": f"count without (alertstate, severity, job) ({query})",
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": selector("", labels), "value": 1} for labels in alerts],
    }


def promtool_test(
    directory: Path, series: list[dict[str, str]], checks: list[dict[str, Any]], interval: str = "1m"
) -> None:
    test = {"interval": interval, "input_series": series, "promql_expr_test": checks}
    file = directory / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.needs("promtool")
@pytest.mark.parametrize(
    ("label", "clusters", "end"),
    [("cluster", CASES.keys() - AN_HOUR, 40), ("env", {"healthy", "quorum-lost", *AN_HOUR}, END)],
    ids=["short", "long"],
)
def test_each_incident_raises_only_its_alerts_until_it_ends(
    tmp_path: Path, label: str, clusters: set[str], end: int
) -> None:
    """Two agents are scraped for each cluster, and `label` tells the clusters apart."""
    series: list[dict[str, str]] = []
    checks = [firing(INCIDENT.start - 1, []), firing(RESTART - 1, [], {label: ""}), firing(end, [])]
    for cluster in sorted(clusters):
        case = CASES[cluster]
        targets = [{label: cluster, "instance": f"{cluster}-{number}"} for number in range(2)]
        series += [each for target in targets for each in scraped(case.series, target)]
        alerts = [
            {"alertname": name, **labels, **target}
            for name, labels in map(parse, case.alerts)
            for target in (targets if "instance" in labels else [{label: cluster}])
        ]
        checks += [firing(minute, alerts, {label: cluster}) for minute in (RESTART - 1, RESTART, RESTART + 1)]
    promtool_test(tmp_path, series, checks)


@pytest.mark.slow
@pytest.mark.needs("promtool")
@pytest.mark.parametrize(
    ("overrides", "alerts"),
    [
        (down("abcd"), []),
        ({"coordd_up name=c": (0, 1)}, []),
        (dict.fromkeys(HEALTHY), []),
        (dict.fromkeys(HEALTHY) | {"up job=coordd-servers": 0}, [{"alertname": "CoorddScrapeFails", "instance": "h2"}]),
    ],
    ids=["cut-off-with-an-old-list", "flapping-link", "removed", "down"],
)
def test_one_faulty_agent_of_two_raises_no_server_alert(
    tmp_path: Path, overrides: Mapping[str, Value], alerts: list[dict[str, str]]
) -> None:
    series = [*scraped({}, {"instance": "h1"}), *scraped(overrides, {"instance": "h2"})]
    promtool_test(tmp_path, series, [firing(RESTART - 1, alerts)])


@pytest.mark.needs("promtool")
def test_prometheus_without_targets_raises_an_alert(tmp_path: Path) -> None:
    promtool_test(tmp_path, [], [firing(2, [{"alertname": "CoorddNoFigures"}])])


@pytest.mark.needs("promtool")
def test_new_target_label_is_not_missing_data(tmp_path: Path) -> None:
    before = {"series": 'coordd_up{instance="h1",name="a",job="coordd-servers"}', "values": "1 1 stale"}
    promtool_test(tmp_path, [before, *scraped({}, {"instance": "h1", "cluster": "new"})], [firing(10, [])])


def leader_series(cluster: str, values: Mapping[str, str], server: str = "a") -> list[dict[str, str]]:
    """Return the input series of one server. `values` is in promtool's notation."""
    target = {"job": "coordd-servers", "instance": "h1", "cluster": cluster, "name": server}
    return [
        {"series": selector(name, labels | target), "values": text}
        for (name, labels), text in zip(map(parse, values), values.values(), strict=True)
    ]


@pytest.mark.needs("promtool")
def test_disabled_acl_fires_for_a_week_and_only_if_it_was_enabled(tmp_path: Path) -> None:
    """There is a sample every six hours."""
    always = {"coordd_up": "1x32", "coordd_info role=leader": "1x32"}
    series = leader_series("opened", always | {"coordd_acl_enabled": "1 1 0x30"})
    series += leader_series("always-open", always | {"coordd_acl_enabled": "0x32"})
    alert = [{"alertname": "CoorddAclDisabled", "cluster": "opened"}]
    day = 24 * 60
    promtool_test(tmp_path, series, [firing(day, alert), firing(7 * day, alert), firing(8 * day, [])], "6h")


@pytest.mark.needs("promtool")
def test_new_cluster_id_after_a_long_outage_fires_for_an_hour(tmp_path: Path) -> None:
    """There is a sample every ten minutes. The servers are down from minute 30 to minute 300."""
    up = {"coordd_up": "1x2 0x26 1x9"}
    series = leader_series("new", up | {"coordd_info cluster_id=1": "1x2", "coordd_info cluster_id=2": "_x30 1x9"})
    series += leader_series("same", up | {"coordd_info cluster_id=3": "1x2 _x27 1x9"})
    name = {"alertname": "CoorddClusterIdChanged"}
    alert = [name | {"cluster": "new"}]
    checks = [firing(290, [], name), firing(300, alert, name), firing(350, alert, name), firing(380, [], name)]
    promtool_test(tmp_path, series, checks, "10m")


@pytest.mark.needs("promtool")
def test_daily_backups_raise_no_alert_and_a_missed_one_does(tmp_path: Path) -> None:
    """There is a sample every hour."""
    day = "0+3600x23 "
    series = leader_series("daily", {"coordd_backup_age_seconds": f"{day} 0+3600x25 {day}"})
    series += leader_series("never", {"coordd_backup_age_seconds": "0+3600x72"})
    series += leader_series("missed", {"coordd_backup_age_seconds": f"0+3600x47 {day}"})
    name = {"alertname": "CoorddBackupOverdue"}
    never, missed = (name | {"cluster": cluster} for cluster in ("never", "missed"))
    checks = [firing(26 * 60, [], name), firing(28 * 60, [never, missed], name), firing(50 * 60, [never], name)]
    promtool_test(tmp_path, series, checks, "1h")


@pytest.mark.needs("promtool")
def test_hourly_backups_are_overdue_after_three_hours_and_need_no_archiver(tmp_path: Path) -> None:
    values = {
        "coordd_backup_age_seconds backups=hourly": "0+60x240",
        "coordd_archiver_polls_total": "0x240",
        "coordd_info role=leader": "1x240",
    }
    name = {"alertname": "CoorddBackupOverdue"}
    checks = [firing(180, [], name), firing(190, [name | {"cluster": "a", "backups": "hourly"}], name)]
    checks.append(firing(190, [], {"alertname": "CoorddArchiverStopped"}))
    promtool_test(tmp_path, leader_series("a", values), checks)


@pytest.mark.needs("promtool")
def test_election_and_upgrade_do_not_raise_the_archiver_alert(tmp_path: Path) -> None:
    """The leadership moves from a to b in minute 10. In an upgrade, b has no counter until minute 20."""
    polls = {"elected": "0x10 60+60x29", "upgraded": "_x20 0+60x20", "stopped": "0x40"}
    series = []
    for cluster, later in polls.items():
        a = {"coordd_archiver_polls_total": "0+60x10 600x29", "coordd_info role=leader": "1x9 stale"}
        b = {"coordd_archiver_polls_total": later, "coordd_info role=leader": "_x10 1x30"}
        series += leader_series(cluster, a) + leader_series(cluster, b, "b")
    name = {"alertname": "CoorddArchiverStopped"}
    checks = [firing(minute, [name | {"cluster": "stopped"}] * (minute >= 12), name) for minute in range(30)]
    promtool_test(tmp_path, series, checks)


@pytest.mark.needs("promtool")
def test_hold_fires_after_a_week_below_the_level_that_all_servers_support(tmp_path: Path) -> None:
    """There is a sample every six hours. Server a is upgraded after a day, and b as the case says."""
    old, upgraded = "17x40", "17x3 18x36"
    cases = {
        "forgotten": (old, upgraded),
        "finalized": ("17x35 18x4", upgraded),
        "half-upgraded": (old, old),
        "rolled-back": (old, "17x3 18x8 17x27"),
    }
    series = leader_series(
        "current", {"coordd_feature_level": old, "coordd_feature_level_supported": old, "coordd_upgrade_held": "1x40"}
    )
    for cluster, (level, supported) in cases.items():
        held = {"coordd_feature_level": level, "coordd_upgrade_held": "1x40"}
        series += leader_series(cluster, held | {"coordd_feature_level_supported": upgraded})
        series += leader_series(cluster, held | {"coordd_feature_level_supported": supported}, "b")
    name, day = {"alertname": "CoorddUpgradeNotFinalized"}, 24 * 60
    forgotten, finalized = (name | {"cluster": cluster} for cluster in ("forgotten", "finalized"))
    checks = [
        firing(8 * day - 360, [], name),
        firing(8 * day + 720, [forgotten, finalized], name),
        firing(10 * day, [forgotten], name),
    ]
    promtool_test(tmp_path, series, checks, "6h")


def test_each_rule_has_a_case_with_the_labels_that_its_annotations_use() -> None:
    raised = dict(parse(alert) for case in CASES.values() for alert in case.alerts)
    raised["CoorddUpgradeNotFinalized"] = {}  # it takes a week, so it has its own test
    assert raised.keys() == rules().keys()
    for name, text in rules().items():
        assert set(re.findall(r"\$labels\.(\w+)", text)) <= {"job", *raised[name]}, name


def test_each_alert_links_to_the_section_that_names_it() -> None:
    page = (ROOT / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
    named = set()
    for section in page.split("\n## ")[1:]:
        heading, _, body = section.partition("\n\n")
        anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        if body.startswith("Alert"):
            named |= {(name, anchor) for name in re.findall(r"`(\w+)`", body.partition("\n\n")[0])}
    links = {name: re.findall(r"runbook_url: docs/troubleshooting\.md#(\S+)", text) for name, text in rules().items()}
    assert [name for name, anchors in links.items() if len(anchors) != 1] == []
    assert {(name, anchor) for name, (anchor,) in links.items()} == named


def test_alerts_and_dashboard_use_declared_names_and_rates_only_of_counters() -> None:
    kinds = {f"{prefix}_info": "gauge" for prefix in TABLES}
    kinds |= {metric.full_name(prefix): metric.kind for prefix, table in TABLES.items() for metric in table}
    text = "\n".join([*rules().values(), *dashboard_queries("a")]).replace("_bucket", "")
    assert set(re.findall(r"\b(?:coordd|process)_\w+", text)) <= kinds.keys()
    assert {kinds[name] for name in re.findall(r"(?:rate|increase)\((\w+)", text)} == {"counter", "histogram"}


@pytest.mark.needs("promtool")
def test_promtool_accepts_the_manuals_configuration(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "monitoring.md").read_text(encoding="utf-8")
    examples = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    assert examples
    for example in examples:
        (file := tmp_path / "prometheus.yml").write_text(example.replace("/usr/share/coordd", str(RULES.parent)))
        done = subprocess.run(["promtool", "check", "config", str(file)], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_dashboard_selects_the_cluster_in_every_query() -> None:
    for query in dashboard_queries("a"):
        assert not re.search(r'\b(?:coordd|process)_\w+\b(?!\{cluster="a")', query), query


def test_wheel_has_the_rules_and_the_dashboard() -> None:
    build = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["hatch"]["build"]
    for file in (RULES, DASHBOARD):
        source = file.resolve().relative_to(ROOT.resolve()).as_posix()
        assert build["targets"]["wheel"]["shared-data"][source] == f"share/coordd/{file.name}"


def test_chart_has_a_copy_of_the_rules() -> None:
    """A link would dangle in a copy of either, and a download of a link has only its target's path."""
    copy = ROOT / "configs/helm/coordd/files/prometheus-rules.yml"
    assert not any(file.is_symlink() for file in (RULES, copy))
    assert copy.read_bytes() == RULES.read_bytes()

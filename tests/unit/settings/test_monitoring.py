"""The example alerts and dashboard are valid for Prometheus, and use only existing metrics."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from coordd_agent.metrics.definitions import TABLES

CONFIGS = Path(__file__).parents[3] / "configs"
RULES = CONFIGS / "prometheus-rules.yml"


def expressions() -> list[str]:
    board = json.loads((CONFIGS / "grafana.json").read_text(encoding="utf-8"))
    return [target["expr"] for panel in board["panels"] for target in panel["targets"]]


def test_alerts_and_dashboard_use_declared_names_and_rates_only_of_counters() -> None:
    kinds = {f"{prefix}_info": "gauge" for prefix in TABLES}
    kinds |= {f"{prefix}_{metric.name}": metric.kind for prefix, table in TABLES.items() for metric in table}
    text = (RULES.read_text(encoding="utf-8") + "\n".join(expressions())).replace("_bucket", "")
    assert set(re.findall(r"\bcoordd_\w+", text)) <= kinds.keys()
    assert {kinds[name] for name in re.findall(r"(?:rate|increase)\((\w+)", text)} == {"counter", "histogram"}


@pytest.mark.needs("promtool")
def test_promtool_accepts_the_rules_and_dashboard_queries(tmp_path: Path) -> None:
    board = tmp_path / "board.yml"
    rules = [{"record": f"panel:{number}", "expr": expr} for number, expr in enumerate(expressions())]
    board.write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    for file in (RULES, board):
        done = subprocess.run(["promtool", "check", "rules", str(file)], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool")
def test_alerts_fire_for_real_incidents_only() -> None:
    cases = Path(__file__).with_name("alerts.yml")
    done = subprocess.run(["promtool", "test", "rules", str(cases)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

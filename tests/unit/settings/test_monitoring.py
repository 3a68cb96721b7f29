"""The example alerts and the example board: Prometheus can read them, and the figures they use exist."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from coordd.server.runtime.metrics import ServerMetrics

CONFIGS = Path(__file__).parents[3] / "configs"
RULES = CONFIGS / "prometheus-rules.yml"
SOURCES = ("coordd/coordd/server", "agent/coordd_agent")


def expressions() -> list[str]:
    board = json.loads((CONFIGS / "grafana.json").read_text(encoding="utf-8"))
    return [target["expr"] for panel in board["panels"] for target in panel["targets"]]


def test_every_metric_is_exported_by_servers_or_agents() -> None:
    """Of `coordctl info`, with the ending that `consul/metrics.py` gives it."""
    source = "\n".join(path.read_text() for directory in SOURCES for path in (CONFIGS.parent / directory).rglob("*.py"))
    told = set(re.findall(r'"(\w+)"', source)) | set(ServerMetrics.__slots__) | {"up"}
    text = RULES.read_text(encoding="utf-8") + "\n".join(expressions())
    used = set(re.findall(r"\bcoordd_(?:agent_)?([a-z0-9_]+)", text))
    forms = {name: {name, name.removesuffix("_seconds") + "_ms", name.removesuffix("_total")} for name in used}
    assert used
    assert [
        name for name, ways in forms.items() if not ways & told and name.removesuffix("_total") != "dns_queries"
    ] == []


@pytest.mark.needs("promtool")
def test_prometheus_can_read_them(tmp_path: Path) -> None:
    board = tmp_path / "board.yml"
    rules = [{"record": f"panel:{number}", "expr": expr} for number, expr in enumerate(expressions())]
    board.write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    for file in (RULES, board):
        done = subprocess.run(["promtool", "check", "rules", str(file)], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool")
def test_alerts_fire_for_real_incidents_only() -> None:
    told = Path(__file__).with_name("alerts.yml")
    done = subprocess.run(["promtool", "test", "rules", str(told)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

"""Reads the shipped alert rules and the dashboard's queries."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
RULES = ROOT / "configs" / "prometheus-rules.yml"
DASHBOARD = ROOT / "configs" / "grafana.json"


def rules() -> dict[str, str]:
    """Return the text of each rule by the name of its alert."""
    _, *parts = re.split(r"- alert: (\w+)\n", RULES.read_text(encoding="utf-8"))
    return dict(zip(parts[::2], parts[1::2], strict=True))


def dashboard_queries(cluster: str, rate_interval: str = "5m") -> list[str]:
    """Return the queries of all panels, with Grafana's variables filled in."""
    panels = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    queries = (target["expr"] for panel in panels for target in panel["targets"])
    return [query.replace("$cluster", cluster).replace("$__rate_interval", rate_interval) for query in queries]

"""The reference of metrics."""

from collections.abc import Iterator

from coordd_agent.metrics.definitions import DERIVED, TABLES, Metric
from tests.reference import markdown

_INTRODUCTION = """\
An agent serves its own metrics at `/metrics`, and those of all servers, with the label `name`, at
`/metrics/servers` ([how to scrape them](../cluster.md#prometheus)). `coordctl info` shows the same values under
the keys in the second column. Keys that end in `_ms` are in milliseconds there, and -1 means never;
Prometheus gets seconds, and `NaN`. Booleans are 0 or 1. A † marks a metric that is also exported under its
key, as a deprecated gauge."""


def page() -> str:
    return markdown.page(
        "Metrics", [_INTRODUCTION, *_section("Servers", "coordd"), *_section("Agents", "coordd_agent")]
    )


def _section(title: str, prefix: str) -> Iterator[str]:
    metrics = TABLES[prefix]
    yield f"## {title}"
    rows = (_row(prefix, metric) for metric in metrics if metric.kind not in ("label", "text"))
    yield markdown.table(("Metric", "Key", "Type", "Meaning"), rows)
    yield f"`{prefix}_info` is always 1, and has these labels:"
    yield markdown.table(("Label", "Meaning"), ((f"`{m.key}`", m.help) for m in metrics if m.kind == "label"))


def _row(prefix: str, metric: Metric) -> tuple[str, ...]:
    key = "" if metric.kind == "histogram" or metric in DERIVED else f"`{metric.key}`"
    kind = "boolean gauge" if metric.unit == "boolean" else metric.kind
    return f"`{prefix}_{metric.name}`" + " †" * metric.keeps_gauge, key, kind, metric.help

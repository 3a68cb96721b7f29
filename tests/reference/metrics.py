"""The reference of metrics."""

from collections.abc import Iterator, Sequence

from coordd_agent.metrics.definitions import AGENT_METRICS, SCRAPE_ONLY, SERVER_METRICS, SERVICE_METRICS, Metric
from tests.reference import markdown

_INTRODUCTION = """\
An agent serves its own metrics at `/metrics`, those of all servers, with the label `name`, at
`/metrics/servers`, and the health of services at `/metrics/services`
([how to scrape them](../monitoring.md)). `coordctl info` shows the same values under
the keys in the second column. Keys that end in `_ms` are in milliseconds there, and -1 means never;
Prometheus gets seconds, and `NaN`. Booleans are 0 or 1."""


def page() -> str:
    return markdown.page(
        "Metrics",
        [
            _INTRODUCTION,
            *_section("Servers", "coordd", SERVER_METRICS),
            *_section("Agents", "coordd_agent", AGENT_METRICS),
            *_section("Services", "coordd", SERVICE_METRICS),
        ],
    )


def _section(title: str, prefix: str, metrics: Sequence[Metric]) -> Iterator[str]:
    yield f"## {title}"
    rows = (_row(prefix, metric) for metric in metrics if metric.kind not in ("label", "text"))
    yield markdown.table(("Metric", "Key", "Type", "Meaning"), rows)
    if labels := [(f"`{metric.key}`", metric.help) for metric in metrics if metric.kind == "label"]:
        yield f"`{prefix}_info` is always 1, and has these labels:"
        yield markdown.table(("Label", "Meaning"), labels)


def _row(prefix: str, metric: Metric) -> tuple[str, ...]:
    key = "" if metric.kind == "histogram" or metric in SCRAPE_ONLY else f"`{metric.key}`"
    kind = "boolean gauge" if metric.unit == "boolean" else metric.kind
    labels = f"{{{', '.join(metric.labels)}}}" if metric.labels else ""
    return f"`{metric.full_name(prefix)}{labels}`", key, kind, metric.help

"""The reference of metrics."""

from collections.abc import Iterator, Sequence

from coordd_agent.metrics.definitions import AGENT_METRICS, SCRAPE_ONLY, SERVER_METRICS, SERVICE_METRICS, Metric
from tests.reference import markdown

_INTRODUCTION = """\
An agent serves its own metrics at `/metrics`, those of all servers, with the label `name`, at
`/metrics/servers`, and the health of services at `/metrics/services`
([how to scrape them](../monitoring.md)). A metric is a counter if its name ends in `_total`, and
otherwise a gauge, unless its row says that it is a histogram. Booleans are 0 or 1.

`coordctl info` shows the values of servers and agents, except histograms and metrics with labels in
braces. A value's key is the metric's name without `coordd_`, `coordd_agent_` and `_total`, unless its
row says otherwise. Keys that end in `_ms` are in milliseconds, and -1 means never; Prometheus gets
seconds, and `NaN`."""


def page() -> str:
    shared = [metric for metric in SERVER_METRICS if metric in AGENT_METRICS and metric.key.startswith("process_")]
    return markdown.page(
        "Metrics",
        [
            _INTRODUCTION,
            *_section("Servers", "coordd", [metric for metric in SERVER_METRICS if metric not in shared]),
            *_section("Agents", "coordd_agent", [metric for metric in AGENT_METRICS if metric not in shared]),
            *_section("Servers and agents", "", shared),
            *_section("Services", "coordd", SERVICE_METRICS),
        ],
    )


def _section(title: str, prefix: str, metrics: Sequence[Metric]) -> Iterator[str]:
    yield f"## {title}"
    rows = (_row(prefix, metric) for metric in metrics if metric.kind not in ("label", "text"))
    yield markdown.table(("Metric", "Meaning"), rows)
    if labels := [(f"`{metric.key}`", metric.help) for metric in metrics if metric.kind == "label"]:
        yield f"`{prefix}_info` is always 1, and has these labels:"
        yield markdown.table(("Label", "Meaning"), labels)


def _row(prefix: str, metric: Metric) -> tuple[str, str]:
    """Return the name and the meaning, with the type and the key if they don't follow from the name."""
    name, notes = metric.full_name(prefix), []
    if metric.kind != ("counter" if name.endswith("_total") else "gauge"):
        notes.append(markdown.sentence(metric.kind))
    if metric in SCRAPE_ONLY:
        notes += [] if metric.labels or metric in SERVICE_METRICS else ["No key."]
    elif metric.kind != "histogram" and metric.key != metric.name.removesuffix("_total"):
        notes.append(f"Key: `{metric.key}`.")
    labels = f"{{{', '.join(metric.labels)}}}" if metric.labels else ""
    return f"`{name}{labels}`", " ".join([metric.help, *notes])

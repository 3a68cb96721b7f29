"""Renders the metrics with many series, by route, service or prefix, in Prometheus' text format.

The lines are formatted directly, because `prometheus_client` would block the event loop several
times as long.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

from msgspec.structs import asdict

from coordd.messages.key_quotas import KeyQuota
from coordd.messages.results import HealthCounts
from coordd_agent.metrics.api_requests import OTHER, RouteStats
from coordd_agent.metrics.exposition import describe


def service_health(counts: HealthCounts, age_s: float) -> bytes:
    instances = (
        f'{{service="{name}",status="{status}"}} {count}'
        for name, statuses in ((_escaped(name), asdict(statuses)) for name, statuses in counts.services)
        for status, count in statuses.items()
    )
    nodes = (f'{{status="{status}"}} {count}' for status, count in asdict(counts.nodes).items())
    return (
        _family("coordd", "service_instances", instances)
        + _family("coordd", "nodes", nodes)
        + _family("coordd", "services_omitted", [f" {counts.omitted}"])
        + _family("coordd", "service_health_age_seconds", [f" {age_s}"])
    )


def quotas(rows: Sequence[KeyQuota]) -> bytes:
    used = (f'{{prefix="{_escaped(row.prefix)}"}} {row.used_bytes}' for row in rows)
    limits = (f'{{prefix="{_escaped(row.prefix)}"}} {row.max_bytes}' for row in rows)
    return _family("coordd", "quota_used_bytes", used) + _family("coordd", "quota_max_bytes", limits)


def api_requests(apis: Mapping[str, Mapping[str, RouteStats]]) -> bytes:
    """Return the metrics of the routes that have had a request. `apis` is keyed by the label `api`."""
    routes = [
        (f'api="{api}",route="{_route_label(api, route)}"', stats)
        for api, by_route in apis.items()
        for route, stats in sorted(by_route.items())
        if stats.requests
    ]
    requests = (f'{{{labels},code="{code}"}} {n}' for labels, stats in routes for code, n in stats.requests.items())
    errors = (f"{{{labels}}} {stats.errors}" for labels, stats in routes)
    durations = (line for labels, stats in routes for line in _histogram(labels, stats))
    return (
        _family("coordd_agent", "api_requests", requests)
        + _family("coordd_agent", "api_errors", errors)
        + _family("coordd_agent", "api_request_duration_seconds", durations)
    )


def _route_label(api: str, route: str) -> str:
    """Shorten `etcdserverpb.KV/Range` to `KV/Range`, and `{key*}` to `{key}`."""
    return (route.rpartition(".")[2] if api == "etcd" else route.replace("*}", "}")) or OTHER


def _histogram(labels: str, stats: RouteStats) -> Iterator[str]:
    durations = stats.durations
    if total := sum(durations.counts):
        for bound, count in zip((*durations.bounds, "+Inf"), accumulate(durations.counts), strict=True):
            yield f'_bucket{{{labels},le="{bound}"}} {count}'
        yield f"_count{{{labels}}} {total}"
        yield f"_sum{{{labels}}} {durations.total}"


def _family(prefix: str, key: str, samples: Iterable[str]) -> bytes:
    """Return a metric's lines, or nothing if it has no samples. A sample is a line without the
    metric's name."""
    metric = describe(prefix, key)
    name = metric.full_name(prefix)
    lines = "".join([f"{name}{sample}\n" for sample in samples])
    return f"# HELP {name} {metric.help}\n# TYPE {name} {metric.kind}\n{lines}".encode() if lines else b""


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")

"""The table of all endpoints, and path matching.

Each endpoint module exports `ENDPOINTS`, and is listed here. In a template such as `/v1/kv/{key*}`,
each `{…}` matches one path segment. The last one matches the rest of the path, including slashes,
and may be empty. If several templates match, the one with the most literal text wins.

`ABSENT` lists the Consul endpoints that coordd does not implement.
"""

import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import NamedTuple

import msgspec

from coordd.errors import invariant
from coordd_agent.consul import datacenters, metrics, native_protocol, openapi, snapshot, web_ui
from coordd_agent.consul.access import bootstrap
from coordd_agent.consul.endpoint import Answer, Endpoint
from coordd_agent.consul.events import event, timeline
from coordd_agent.consul.host import agent
from coordd_agent.consul.keys import kv, txn, versions
from coordd_agent.consul.locks import locks, session
from coordd_agent.consul.members import operator, servers, status
from coordd_agent.consul.services import catalog, coordinate, drain, health, health_counts, query, unhealthy

_DESCRIBED: tuple[Endpoint, ...] = (
    *bootstrap.ENDPOINTS,
    *agent.ENDPOINTS,
    *catalog.ENDPOINTS,
    *coordinate.ENDPOINTS,
    *datacenters.ENDPOINTS,
    *drain.ENDPOINTS,
    *health.ENDPOINTS,
    *health_counts.ENDPOINTS,
    *event.ENDPOINTS,
    *kv.ENDPOINTS,
    *locks.ENDPOINTS,
    *metrics.ENDPOINTS,
    *operator.ENDPOINTS,
    *web_ui.ENDPOINTS,
    *query.ENDPOINTS,
    *native_protocol.ENDPOINTS,
    *servers.ENDPOINTS,
    *session.ENDPOINTS,
    *snapshot.ENDPOINTS,
    *status.ENDPOINTS,
    *timeline.ENDPOINTS,
    *unhealthy.ENDPOINTS,
    *txn.ENDPOINTS,
    *versions.ENDPOINTS,
)
ENDPOINTS = (*_DESCRIBED, openapi.endpoint_about(_DESCRIBED))

METHODS = ("GET", "POST", "PUT", "DELETE")
"""The methods, in the order in which the header `Allow` lists them."""

_PLACE = re.compile(r"\{(\w+)\*?\}")


class Route(msgspec.Struct, frozen=True):
    """The endpoints of one path."""

    methods: Mapping[str, Endpoint]
    values: tuple[str, ...]
    """The variable parts of the path, in the order of the template."""

    def takes_unclean(self, method: str) -> bool:
        """Return whether a path with empty segments is used as sent. Ids may contain empty
        segments, and a write must not be redirected to a different object. So only a GET is
        redirected, as in Consul, unless its function decides for itself
        (`Endpoint.handles_unclean_path`)."""
        endpoint = self.methods.get(method)
        return endpoint is not None and (method != "GET" or endpoint.handles_unclean_path)

    @property
    def options(self) -> Answer | None:
        return next(iter(self.methods.values())).options

    @property
    def allow(self) -> str:
        return ",".join(["OPTIONS", *(method for method in METHODS if method in self.methods)])

    def arguments(self, endpoint: Endpoint) -> dict[str, str]:
        return dict(zip(_placeholders(endpoint.path), self.values, strict=True))


@cache
def _placeholders(template: str) -> tuple[str, ...]:
    return tuple(_PLACE.findall(template))


class _Shape(NamedTuple):
    """Templates that differ only in the names of their variables."""

    pattern: re.Pattern[str]
    fixed: int
    """The number of literal characters."""
    methods: dict[str, Endpoint]


class Routes:
    def __init__(self, endpoints: Iterable[Endpoint] = ENDPOINTS) -> None:
        self._exact: dict[str, dict[str, Endpoint]] = {}
        self._shapes: dict[str, list[_Shape]] = {}
        """Templates by the text before their first variable part."""
        shapes: dict[str, _Shape] = {}
        for endpoint in endpoints:
            shape = _PLACE.sub("{}", endpoint.path)
            if "{}" not in shape:
                methods = self._exact.setdefault(shape, {})
            elif shape in shapes:
                methods = shapes[shape].methods
            else:
                shapes[shape] = _Shape(_pattern(shape), len(shape), {})
                methods = shapes[shape].methods
                self._shapes.setdefault(shape.partition("{")[0], []).append(shapes[shape])
            invariant(endpoint.method not in methods, "two endpoints for one path", path=endpoint.path)
            invariant(endpoint.access.complete, "an endpoint does not say who may call it", path=endpoint.path)
            methods[endpoint.method] = endpoint
        for alike in self._shapes.values():
            alike.sort(key=lambda route: -route.fixed)
        prefixes = sorted(self._shapes, key=len, reverse=True)
        self._longest_prefix = re.compile("|".join(map(re.escape, prefixes)) or "(?!)")
        self._candidates = {
            longest: [shape for prefix in prefixes if longest.startswith(prefix) for shape in self._shapes[prefix]]
            for longest in prefixes
        }
        """The templates that a path can match, the most specific first, by its longest known prefix."""

    def find(self, path: str) -> Route | None:
        if (methods := self._exact.get(path)) is not None:
            return Route(methods, ())
        if self.has_below(path):  # the caller adds the slash: a shorter template must not take this path
            return None
        prefix = self._longest_prefix.match(path)
        for shape in self._candidates[prefix[0]] if prefix else ():
            if match := shape.pattern.fullmatch(path):
                return Route(shape.methods, match.groups())
        return None

    def has_below(self, path: str) -> bool:
        """Return whether the path lacks only its last slash, as `/v1/kv` does."""
        return path + "/" in self._shapes


def _pattern(shape: str) -> re.Pattern[str]:
    *before, last = shape.split("{}")
    return re.compile("([^/]*)".join(map(re.escape, before)) + "(.*)" + re.escape(last), re.DOTALL)


# --- what is missing ------------------------------------------------------------------------------------------------------

_MESH = "coordd has no service mesh: no sidecars, intentions or certificates of services"
_PEERING = "there is no peering: `coordctl datacenter join` joins datacenters"
_ENTERPRISE = "it belongs to Consul Enterprise"
_INTERNAL = "it is internal to Consul's own web UI"
_LEGACY = "the legacy ACL system was removed in Consul 1.11"

ABSENT: dict[str, str] = {
    "/v1/acl/clone/": _LEGACY,
    "/v1/acl/create": _LEGACY,
    "/v1/acl/destroy/": _LEGACY,
    "/v1/acl/info/": _LEGACY,
    "/v1/acl/list": _LEGACY,
    "/v1/acl/update": _LEGACY,
    "/v1/agent/connect/": _MESH,
    "/v1/area": _ENTERPRISE,
    "/v1/config": _MESH,
    "/v1/connect/": _MESH,
    "/v1/discovery-chain/": _MESH,
    "/v1/exported-services": _PEERING,
    "/v1/imported-services": _PEERING,
    "/v1/internal/federation-states": _PEERING,
    "/v1/internal/service-virtual-ip": _MESH,
    "/v1/internal/ui/": _INTERNAL,
    "/v1/namespace": _ENTERPRISE,
    "/v1/operator/area": _ENTERPRISE,
    "/v1/operator/license": _ENTERPRISE,
    "/v1/operator/segment": _ENTERPRISE,
    "/v1/operator/utilization": _ENTERPRISE,
    "/v1/partition": _ENTERPRISE,
    "/v1/peering": _PEERING,
}
"""The explanation sent to clients for each unimplemented endpoint, by path prefix."""


def answer_to_absent(path: str) -> tuple[int, str]:
    """Return the status and message for an unimplemented path: 410 if Consul has removed the
    endpoint, otherwise 404. The message is empty if Consul has no such endpoint either."""
    why = next((why for start, why in ABSENT.items() if path.startswith(start)), "")
    if why == _LEGACY:
        return 410, f"Endpoint {path} for {_LEGACY}."
    return 404, f"not available: {why}" if why else ""

"""Refuse requests for the namespaces and admin partitions of Consul Enterprise.

coordd has only the default ones. If it ignored the name of another one, tenants would share data.
"""

from collections.abc import Mapping, Sequence

import msgspec

from coordd_agent.httpserver.errors import HttpError

_DEFAULT = ("", "default")
_IN_NAMESPACES = tuple(
    f"/v1/{path}"
    for path in (
        "acl/",
        "agent/check",
        "agent/health/",
        "agent/service",
        "catalog/connect/",
        "catalog/deregister",
        "catalog/gateway-services/",
        "catalog/node-services/",
        "catalog/node/",
        "catalog/register",
        "catalog/service",
        "health/",
        "kv/",
        "session/",
    )
)
"""Path prefixes whose data Consul Enterprise keeps in namespaces."""


def has_header(headers: Mapping[str, str]) -> bool:
    return "x-consul-namespace" in headers or "x-consul-partition" in headers


def check_request(path: str, parameters: Mapping[str, Sequence[str]], headers: Mapping[str, str]) -> None:
    """Raise HttpError if a header or query parameter names a namespace or another partition."""
    if path.startswith(_IN_NAMESPACES):
        if headers.get("x-consul-namespace"):
            raise _refusal('header: "X-Consul-Namespace"', "Namespaces")
        if parameters.get("ns", ("",))[0]:
            raise _refusal('query parameter: "ns"', "Namespaces")
    if headers.get("x-consul-partition", "") not in _DEFAULT:
        raise _refusal('header: "X-Consul-Partition"', "Partitions")
    if parameters.get("partition", ("",))[0] not in _DEFAULT:
        raise _refusal('query parameter: "partition"', "Partitions")


def check_body(body: object) -> None:
    """Raise HttpError if a decoded request body names another partition, at any depth."""
    if isinstance(body, msgspec.Struct):
        if getattr(body, "partition", "") not in _DEFAULT:
            raise _refusal('field: "Partition"', "Partitions")
        body = msgspec.structs.astuple(body)
    if isinstance(body, list | tuple):
        for item in body:
            if isinstance(item, msgspec.Struct | list | tuple):
                check_body(item)


def _refusal(source: str, feature: str) -> HttpError:
    return HttpError(400, f"Bad request: Invalid {source} - {feature} are a Consul Enterprise feature")

"""Refuse requests for the namespaces and admin partitions of Consul Enterprise.

coordd has only the default ones. If it ignored the name of another one, tenants would share data.
"""

from collections.abc import Iterator, Mapping, Sequence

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
"""Path prefixes whose data Consul Enterprise keeps in namespaces. Like Consul, they refuse even `default`."""
_IN_DEFAULT_NAMESPACE = ("/v1/coordd/", "/v1/txn")
"""The other path prefixes that reach such data."""


def has_header(headers: Mapping[str, str]) -> bool:
    return "x-consul-namespace" in headers or "x-consul-partition" in headers


def check_request(path: str, parameters: Mapping[str, Sequence[str]], headers: Mapping[str, str]) -> None:
    """Raise HttpError if a header or query parameter names a namespace or another partition."""
    if path.startswith(_IN_NAMESPACES + _IN_DEFAULT_NAMESPACE):
        accepted = _DEFAULT if path.startswith(_IN_DEFAULT_NAMESPACE) else ("",)
        if headers.get("x-consul-namespace", "") not in accepted:
            raise _refusal('header: "X-Consul-Namespace"', "Namespaces")
        if any(name not in accepted for name in parameters.get("ns", ())):
            raise _refusal('query parameter: "ns"', "Namespaces")
    if headers.get("x-consul-partition", "") not in _DEFAULT:
        raise _refusal('header: "X-Consul-Partition"', "Partitions")
    if any(name not in _DEFAULT for name in parameters.get("partition", ())):
        raise _refusal('query parameter: "partition"', "Partitions")


def check_body(body: object, path: str = "") -> None:
    """Raise HttpError if a decoded request body names another partition or namespace, at any depth."""
    for struct in _structs(body):
        if getattr(struct, "partition", "") not in _DEFAULT:
            raise _refusal('field: "Partition"', "Partitions")
        if getattr(struct, "namespace", "") not in _DEFAULT:
            if path.startswith("/v1/agent/"):
                raise HttpError(400, 'Request decode failed: json: unknown field "Namespace"')  # Consul's text
            raise _refusal('field: "Namespace"', "Namespaces")


def _structs(body: object) -> Iterator[msgspec.Struct]:
    if isinstance(body, msgspec.Struct):
        yield body
        body = msgspec.structs.astuple(body)
    if isinstance(body, list | tuple):
        for item in body:
            if isinstance(item, msgspec.Struct | list | tuple):
                yield from _structs(item)


def _refusal(source: str, feature: str) -> HttpError:
    return HttpError(400, f"Bad request: Invalid {source} - {feature} are a Consul Enterprise feature")

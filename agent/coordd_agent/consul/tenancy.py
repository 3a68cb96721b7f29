"""Refuse requests for the namespaces and admin partitions of Consul Enterprise.

coordd has only the default ones. If it ignored the name of another one, tenants would share data.
A namespace in a body that grants no permission only gets a warning, because released programs send one.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from coordd_agent.consul.throttled_warning import ThrottledWarning
from coordd_agent.httpserver.errors import HttpError

log = logging.getLogger(__name__)

_IGNORED = ThrottledWarning(
    log,
    "ignored the namespace %.64r in an HTTP request: coordd has no namespaces, so all clients share the same keys,"
    " services and checks; remove the namespace from the request",
)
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
    elif path == "/v1/txn":
        namespace = parameters.get("ns", ("",))[0] or headers.get("x-consul-namespace", "")
        if namespace not in _DEFAULT:
            _IGNORED.record(namespace)
    if headers.get("x-consul-partition", "") not in _DEFAULT:
        raise _refusal('header: "X-Consul-Partition"', "Partitions")
    if parameters.get("partition", ("",))[0] not in _DEFAULT:
        raise _refusal('query parameter: "partition"', "Partitions")


def check_body(body: object, path: str = "") -> None:
    """Raise HttpError if a decoded request body names another partition, at any depth. Another
    namespace is refused below /v1/acl/ and /v1/agent/, and logged for any other `path`."""
    ignored = ""
    for struct in _structs(body):
        if getattr(struct, "partition", "") not in _DEFAULT:
            raise _refusal('field: "Partition"', "Partitions")
        if (namespace := getattr(struct, "namespace", "")) not in _DEFAULT:
            ignored = namespace
    if not ignored:
        return
    if path.startswith("/v1/acl/"):
        raise _refusal('field: "Namespace"', "Namespaces")
    if path.startswith("/v1/agent/"):
        raise HttpError(400, 'Request decode failed: json: unknown field "Namespace"')  # Consul's text
    _IGNORED.record(ignored)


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

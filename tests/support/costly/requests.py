"""The costly requests for each target: a route of Consul's API, a method of etcd's API over gRPC or
JSON, or a type of request on the agent's socket. `TARGETS` is derived from the agent's tables."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias, get_args
from urllib.parse import quote

import msgspec

from coordd import limits
from coordd.messages.client import Body
from coordd.messages.codec import MAX_COMMAND_BYTES, PROTOCOL_VERSION
from coordd.messages.local import LocalBody
from coordd.messages.value_count import MAX_VALUES
from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import message_class
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.protocol import MESSAGES
from coordd_agent.httpserver.paths import NATIVE_PATH
from tests.support.costly.shapes import TEXTS, Build, Room, Shape, etcd_shape, json_shape, native_shape

_SLACK = 1024
"""Bytes and values that are left for the rest of a request."""
_HEAD = limits.HTTP_HEAD.size - _SLACK
_MAX_BODY = 16 << 20
"""Enough to notice that an upload is buffered."""
_VARIABLE = re.compile(r"\{.*?\}")
_ID = "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa"
_GENERAL = ("filter", "dc", "index", "wait", "max_stale", "near", "node-meta", "token")
_HEADERS = ("X-Consul-Token", "Authorization", "Cache-Control", "Accept-Encoding", "X-Forwarded-For", "Host")


class Http(NamedTuple):
    method: str
    url: str
    body: bytes = b""
    headers: Mapping[str, str] = {}
    is_etcd: bool = False


class Grpc(NamedTuple):
    method: str
    message: bytes


class Frame(NamedTuple):
    body: bytes
    """The encoded body of a request on the socket."""

    def encoded(self, token: str) -> bytes:
        return msgspec.msgpack.encode((PROTOCOL_VERSION, 1, token, 1000, msgspec.Raw(self.body)))


Request: TypeAlias = Http | Grpc | Frame
Inputs: TypeAlias = Mapping[str, Callable[[int], Request]]
"""By name. Each function takes a salt, which makes its requests distinct."""


class Target(NamedTuple):
    family: str
    name: str
    inputs: Callable[[], Inputs]


def _fields(shape: Shape, size: int, values: int, wrap: Callable[[Any], Request]) -> Inputs:
    def request(build: Build, salt: int) -> Request:
        return wrap(build(Room(size - _SLACK, values - 64, salt)))

    return {f"field {name}": partial(request, build) for name, build in shape.variants()}


# --- HTTP -------------------------------------------------------------------------------------------------------------


def _json(document: Any) -> bytes:
    return msgspec.json.encode(document)


def _documents(size: int, values: int) -> Mapping[str, Callable[[int], bytes]]:
    """Return bodies that are costly for any JSON decoder."""
    size, values = size - _SLACK, values - 64
    return {
        "too many lists": lambda salt: b'{"a%d":[%b0]}' % (salt, b"[]," * (size // 3)),
        "unknown fields": lambda salt: _json({f"a{salt}-{number}": 0 for number in range(values)}),
        "empty objects": lambda salt: _json([{}] * (values // 2)),
        "nesting": lambda salt: b'{"Proxy":' + b"[" * (values // 2) + b"]" * (values // 2) + b"}",
        "a long name": lambda salt: _json({f"{salt}" + "name" * (size // 4): 0}),
        "long numbers": lambda salt: b'{"a":[%b%d]}' % ((b"9" * 4000 + b",") * (size // 4001), salt),
        "strings": lambda salt: b'""' * (size // 4) + b"," * (size // 2),
        "a late syntax error": lambda salt: b'{"a%d":[1' % salt + b" " * size + b"1]}",
        "lone surrogates": lambda salt: json.dumps({"Name": f"a{salt}" + "\ud800" * (size // 6)}).encode(),
    }


def _path(endpoint: Endpoint, variable: str = "") -> str:
    """Return the path with this text in its variable parts, by default with a valid name or id."""
    return _VARIABLE.sub(lambda part: variable or (_ID if part[0].startswith(("{id", "{acc")) else "a"), endpoint.path)


def _heads(endpoint: Endpoint, body: bytes) -> Iterator[tuple[str, Callable[[int], Request]]]:
    def request(variable: str = "", query: str = "", headers: Mapping[str, str] = {}, content: bytes = body) -> Request:
        return Http(endpoint.method, f"{_path(endpoint, variable)}?{query}", content, headers)

    def text(kind: str, salt: int) -> str:
        return quote(TEXTS[kind](Room(_HEAD - 16, 0, salt)))

    yield "ordinary", lambda salt: request(f"a{salt}")
    wide = partial(text, "wide")
    if "{" in endpoint.path:
        yield "a long path", lambda salt: request(wide(salt))
        yield "many segments", lambda salt: request(text("segments", salt))
        yield "bytes in the path", lambda salt: request(f"a{salt}" + "%FF" * (_HEAD // 3))
        if endpoint.method == "GET":
            yield "a long path, cached", lambda salt: request(wide(salt), "cached")
            yield "a name at its limit, cached", lambda salt: request(f"a{salt}{'a' * 2000}%F0%9F%98%80", "cached")
            yield "a long path, blocking", lambda salt: request(wide(salt), "index=1000000&wait=1s")
    if endpoint.method == "GET":
        yield "a body, blocking", lambda salt: request(f"a{salt}", "index=1000000&wait=1s", {}, b"a" * 500_000)
    count = limits.HTTP_PARAMETERS.size
    headers = {f"X-{number}": "a" * 20 for number in range(limits.HTTP_HEADERS.size - 5)}
    names = [*(parameter.name for parameter in endpoint.parameters if parameter.repeated), "a"]

    def crowded(salt: int) -> Request:
        query = "&".join(f"{names[at % len(names)]}=a{salt}:{at}%C3%A9" for at in range(count))
        return request("", query, headers)

    yield "many parameters and headers", crowded
    for name in (*(parameter.name for parameter in endpoint.parameters), *_GENERAL):
        for kind in ("wide", "duration"):
            yield f"field ?{name}: {kind}", lambda salt, n=name, k=kind: request("", f"{n}={text(k, salt)}")
    for name in _HEADERS:
        yield f"field {name}", lambda salt, n=name: request("", "", {n: f"a{salt}" + ",a" * (_HEAD // 2)})


def _of_endpoint(endpoint: Endpoint) -> Inputs:
    request = partial(Http, endpoint.method, _path(endpoint))
    size, values = min(endpoint.body_limit, _MAX_BODY), limits.HTTP_JSON.size
    if endpoint.takes is None:
        inputs = dict(_heads(endpoint, b""))
        if endpoint.method != "GET":
            inputs["the largest body"] = lambda salt: request(b"%08d" % salt + b"," * (size - 8))
        if endpoint.path == NATIVE_PATH:
            for kind in get_args(Body | LocalBody):
                for name, build in _of_socket(kind).items():
                    inputs[f"field of {kind.__name__}: {name}"] = partial(_in_body, request, build)
        return inputs
    shape = json_shape(endpoint.takes)
    return {
        **dict(_heads(endpoint, _json(shape.least()))),
        **{name: partial(_body, request, build) for name, build in _documents(size, values).items()},
        **_fields(shape, size, values, lambda document: request(_json(document))),
    }


def _in_body(request: Callable[[bytes], Request], build: Callable[[int], Request], salt: int) -> Request:
    frame = build(salt)
    assert isinstance(frame, Frame)
    return request(frame.encoded(""))


def _body(request: Callable[[bytes], Request], build: Callable[[int], bytes], salt: int) -> Request:
    return request(build(salt))


# --- etcd -------------------------------------------------------------------------------------------------------------


def length_delimited(number: int, content: bytes) -> bytes:
    """Return a protobuf field."""
    return _varint(number << 3 | 2) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _of_grpc(method: Method) -> Inputs:
    size, kind = limits.ETCD_MESSAGE.size, message_class(method.request)
    least = kind(**etcd_shape(method.request).least()).SerializeToString()
    request = partial(Grpc, method.name)
    inputs: dict[str, Callable[[int], Request]] = {
        "ordinary": lambda salt: request(least),
        "an unknown field": lambda salt: request(least + length_delimited(99, b"a" * (size - _SLACK))),
    }
    for each in MESSAGES[method.request]:
        if each.type in MESSAGES:
            flood = length_delimited(each.number, b"") * ((size - _SLACK) // 2)
            inputs[f"{each.name} repeated"] = lambda salt, message=flood: request(message)
    shape = etcd_shape(method.request)
    return {**inputs, **_fields(shape, size, 8192, lambda fields: request(kind(**fields).SerializeToString()))}


def _of_gateway(method: Method) -> Inputs:
    request = partial(Http, "POST", f"/v3/{method.path.split()[0]}", is_etcd=True)
    shape = etcd_shape(method.request)
    documents = _documents(limits.ETCD_JSON_BODY.size, limits.ETCD_JSON_VALUES.size)
    return {
        "ordinary": lambda salt: request(_json(shape.least())),
        # All methods share the decoder.
        **{f"field {name}": partial(_body, request, build) for name, build in documents.items()},
        **_fields(shape, limits.ETCD_MESSAGE.size, limits.ETCD_JSON_ITEMS.size, lambda fields: request(_json(fields))),
    }


# --- the socket -------------------------------------------------------------------------------------------------------


def _of_socket(kind: type) -> Inputs:
    def request(body: Any) -> Request:
        return Frame(msgspec.msgpack.encode(body))

    shape = native_shape(kind)
    inputs = _fields(shape, MAX_COMMAND_BYTES, MAX_VALUES, request)
    floods = _fields(shape, MAX_COMMAND_BYTES, MAX_COMMAND_BYTES, request)
    return {
        "ordinary": lambda salt: request(shape.least()),
        **inputs,
        **{f"{name}, beyond the limit": build for name, build in floods.items() if name.endswith(": many")},
    }


def _family(endpoint: Endpoint) -> str:
    return "/".join(endpoint.path.split("/")[1:3]) if endpoint.path.startswith("/v1/") else "ui"


TARGETS = (
    *(Target(_family(each), f"{each.method} {each.path}", partial(_of_endpoint, each)) for each in ENDPOINTS),
    *(Target("grpc", each.name, partial(_of_grpc, each)) for each in METHODS),
    *(
        Target("gateway", f"POST /v3/{each.path.split()[0]}", partial(_of_gateway, each))
        for each in METHODS
        if each.path
    ),
    *(Target("socket", kind.__name__, partial(_of_socket, kind)) for kind in get_args(Body | LocalBody)),
)

# --- expressions, which no schema describes ---------------------------------------------------------------------------


def _pattern(salt: int, number: int = 0) -> str:
    return rf"(\b){{1000}}(\B){{1000}}N{salt}x{number}"


def _filtered(terms: Iterator[str]) -> Request:
    return Http("GET", "/v1/catalog/nodes?filter=" + quote(" or ".join(terms), safe="(){}`\\"))


def _template(tags: int, salt: int) -> Request:
    service = {"Service": "a", "Tags": [f"${{{salt}{'+1' * 499}}}"] * tags}
    return Http(
        "POST", "/v1/query", _json({"Name": f"a{salt}", "Template": {"Type": "name_prefix_match"}, "Service": service})
    )


@cache
def _rules() -> str:
    return "".join(f'key_prefix "a{number}" {{\n  policy = "read"\n}}\n' for number in range(10_000))


EXPRESSIONS: Inputs = {
    "filter with word boundaries": lambda salt: _filtered(f"Node matches `{_pattern(salt, at)}`" for at in range(50)),
    "filter with repetitions": lambda salt: _filtered(
        f"Node matches `a{{999}}b{{999}}c{{999}}d{{999}}{salt}x{at}`" for at in range(150)
    ),
    "event with word boundaries": lambda salt: Http("PUT", f"/v1/event/fire/a?node={quote(_pattern(salt))}"),
    "query with 480 computed tags": partial(_template, 480),
    "query with 120 computed tags": partial(_template, 120),
    "policy of 10,000 rules": lambda salt: Http(
        "PUT", "/v1/acl/policy", _json({"Name": f"a{salt}", "Rules": _rules()})
    ),
}

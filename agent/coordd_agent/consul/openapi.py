"""/v1/openapi.json: the table of endpoints as an OpenAPI document.

The form of an answer comes from the return type of the endpoint's function, and that of a body from
`Endpoint.takes`.
"""

import asyncio
import re
from collections.abc import Iterable
from functools import cache, partial
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from coordd.version import version
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Json, Parameter, Read, Request, Stream, Write
from coordd_agent.consul.schemas import Document

_READING = (
    Parameter("index", "Block until the result changes after this index", "integer"),
    Parameter("wait", "Maximum time to block, such as 5m", "duration"),
    Parameter("stale", "Any server may answer", "boolean"),
    Parameter("consistent", "Require a linearizable read", "boolean"),
    Parameter("max_stale", "As `stale`, from a state no older than this", "duration"),
)
_CACHED = Parameter("cached", "The agent may answer from its cache", "boolean")
_ALL = (
    Parameter("dc", "Forward to this datacenter; the token must be valid there"),
    Parameter("pretty", "Indent the answer", "boolean"),
)
_SCHEMAS = {
    "string": {"type": "string"},
    "duration": {"type": "string", "pattern": r"^([0-9]+(\.[0-9]+)?(ns|us|ms|s|m|h))*$"},
    "integer": {"type": "integer", "minimum": 0},
}
_PLACE = re.compile(r"\{(\w+)\*?\}")
_REFERENCE = "#/components/schemas/"


def answer_type(endpoint: Endpoint) -> Any:
    """Return the type of the endpoint's JSON response, or None if it has none or declares none."""
    kind = body_type(endpoint)
    return None if kind in (bytes, Stream) else kind


def body_type(endpoint: Endpoint) -> Any:
    """Return the type of the response body that the endpoint's function declares, or None."""
    run = endpoint.run.func if isinstance(endpoint.run, partial) else endpoint.run
    declared = get_type_hints(run).get("return")
    for candidate in (declared, *get_args(declared)):
        if get_origin(candidate) in (Read, Write, Answer):
            return get_args(candidate)[0]
    return None


def document(endpoints: Iterable[Endpoint], version: str) -> Json:
    table = tuple(endpoints)
    declared = {endpoint.run: kind for endpoint in table if (kind := answer_type(endpoint)) is not None}
    schemas, components = msgspec.json.schema_components(declared.values(), ref_template=_REFERENCE + "{name}")
    for kind in _subclasses(Document):
        if kind.__name__ in components:  # msgspec requires no field that may be missing in a request
            always = [field.encode_name for field in msgspec.structs.fields(kind) if field.default is msgspec.NODEFAULT]
            components[kind.__name__]["required"] = always
    answers = dict(zip(declared, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in table:
        operation = _operation(endpoint, answers.get(endpoint.run))
        paths.setdefault(endpoint.path.replace("*}", "}"), {})[endpoint.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": "coordd: the HTTP API of an agent, compatible with Consul's", "version": version},
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "apiKey", "in": "header", "name": "X-Consul-Token"}},
            # There is no type, because some errors have no text, and some 404s have the document of a 200.
            "responses": {"Fault": {"description": "The error message, if any"}},
        },
        "security": [{}, {"token": []}],
    }


def _subclasses(base: type[Document]) -> list[type[Document]]:
    return [kind for child in base.__subclasses__() for kind in (child, *_subclasses(child))]


def _operation(endpoint: Endpoint, answer: Json) -> Json:
    reading = endpoint.method == "GET" and endpoint.reads
    cached = (_CACHED,) if reading and endpoint.cache != "none" else ()
    by_name = {param.name: param for param in (*(_READING if reading else ()), *cached, *_ALL, *endpoint.parameters)}
    path_parameters = [
        {"name": name, "in": "path", "required": True, "schema": _SCHEMAS["string"]}
        for name in _PLACE.findall(endpoint.path)
    ]
    done: dict[str, Any] = {"description": "Done"}
    if answer is not None:
        done["content"] = {"application/json": {"schema": answer}}
    operation: dict[str, Any] = {
        "operationId": _name(endpoint),
        "summary": endpoint.summary,
        "tags": [endpoint.path.split("/")[2] if endpoint.path.startswith("/v1/") else "other"],
        "parameters": [*path_parameters, *map(_parameter, by_name.values())],
        "responses": {"200": done, "default": {"$ref": "#/components/responses/Fault"}},
    }
    if endpoint.takes is not None:
        operation["requestBody"] = {"content": {"application/json": {"schema": _whole_schema(endpoint.takes)}}}
    elif endpoint.method in ("PUT", "POST"):
        operation["requestBody"] = {"content": {"application/json": {}}}
    return operation


def _name(endpoint: Endpoint) -> str:
    """Return an operation's name, such as `getHealthServiceByService`."""
    path = _PLACE.sub(lambda place: f"by {place[1]}", endpoint.path.removeprefix("/v1"))
    words = re.findall("[A-Za-z0-9]+", path) or ["root"]
    return endpoint.method.lower() + "".join(word[0].upper() + word[1:] for word in words)


def _whole_schema(kind: Any) -> Json:
    """Return the schema of a body without references: generators name its type after the operation."""
    (schema,), components = msgspec.json.schema_components([kind], ref_template="{name}")

    def whole(part: Any) -> Any:
        if isinstance(part, dict):
            if "$ref" in part:
                return whole(components[part["$ref"]])
            if part.get("format") == "duration":  # "10s", or nanoseconds
                return part | {"type": ["string", "integer"]}
            return {name: whole(child) for name, child in part.items() if name != "title" or isinstance(child, dict)}
        return [whole(child) for child in part] if isinstance(part, list) else part

    return whole(schema)


def _parameter(parameter: Parameter) -> Json:
    shown: dict[str, Any] = {"name": parameter.name, "in": "query", "description": parameter.text}
    if parameter.kind == "boolean":  # only its presence counts, not its value
        return shown | {"schema": {}}
    schema = _SCHEMAS[parameter.kind]
    return shown | {"schema": {"type": "array", "items": schema} if parameter.repeated else schema}


def endpoint_about(others: Iterable[Endpoint]) -> Endpoint:
    """Return the endpoint that serves the document, which describes this endpoint too."""

    @cache
    def made() -> msgspec.Raw:
        return msgspec.Raw(msgspec.json.encode(document((*others, own), version())))

    async def answer(request: Request) -> Answer:
        """Return the document. It is slow to build, so the first request builds it in a thread."""
        return Answer(await asyncio.to_thread(made))

    own = Endpoint(
        "GET",
        "/v1/openapi.json",
        answer,
        "This API's OpenAPI document",
        Access("anybody", why="it is the same for every agent"),
    )
    return own

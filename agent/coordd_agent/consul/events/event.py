"""/v1/event: user events, which are short messages to all agents. Each agent lists those that match
its host.

The index of a list is the index of its last event, and a blocking query waits for a new event.
"""

import asyncio
import uuid
from collections.abc import Callable, Iterable, Sequence

from coordd.client.request_types import expect
from coordd.errors import InvalidError
from coordd.expressions.patterns import compile_pattern
from coordd.messages.client import ReadResult
from coordd.messages.command import ServiceDefinition
from coordd.messages.event import EventInfo, Events, FireEvent, ListEvents, event_id
from coordd.types import Index
from coordd_agent.consul.endpoint import Answer, Endpoint, Parameter, Request, Write
from coordd_agent.consul.parameters import read_options
from coordd_agent.consul.replies import INDEX, acl_filter_headers
from coordd_agent.consul.schemas import Event
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.httpserver.paths import shown

MAX_BYTES = 512
"""Maximum combined size of name and payload. The cluster rejects larger events."""
_TOO_LONG = (
    '1 error occurred:\n\t* error broadcasting event to segment "": '
    f"user event exceeds configured limit of {MAX_BYTES} bytes before encoding\n\n"
)


def _fire(request: Request) -> Write[Event]:
    name = shown(request.arguments["name"])
    if not name:
        raise HttpError(400, "Missing name")
    filters = {kind: request.first(kind) for kind in ("node", "service", "tag")}
    if filters["tag"] and not filters["service"]:
        raise HttpError(500, "Cannot provide tag filter without service filter")
    for kind, pattern in filters.items():
        try:
            compile_pattern(pattern)
        except InvalidError as error:
            raise HttpError(500, f"Invalid {kind} filter: {error.text}") from error
    if len(name.encode()) + len(request.body) > MAX_BYTES:
        raise HttpError(500, _TOO_LONG)
    event = FireEvent(str(uuid.uuid4()), name, request.body, *filters.values())
    return Write(event, lambda done: _event(event, done.index))


def _event(event: FireEvent, index: Index) -> Event:
    return {
        "ID": event_id(event, index),
        "Name": event.name,
        "Payload": event.payload or None,
        "NodeFilter": event.node_filter,
        "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter,
        "Version": 1,
        "LTime": index,
    }


async def _list(request: Request) -> Answer[list[Event]]:
    node = request.agent.node
    services = [service.definition for service in request.agent.local.registered.services.values()]
    wanted = [request.first(kind) for kind in ("node", "service", "tag")]
    query = ListEvents(request.first("name"))

    def listed(result: ReadResult) -> list[EventInfo]:
        events = expect(result.value, Events).events
        return [event for event in events if _is_for(event.event, node, services) and _matches_request(event, *wanted)]

    known, seen = read_options(request.parameters).index, 0
    latest = await request.cluster.read(query)
    events = await asyncio.to_thread(listed, latest)  # in a thread, as clients' patterns may be slow
    while _index(events) == known and latest.index > seen:
        seen = latest.index
        latest = await request.cluster.read_after(query, seen)
        events = await asyncio.to_thread(listed, latest)
    headers = {INDEX: str(_index(events)), **acl_filter_headers(latest.filtered, request.token)}
    return Answer([_event(event.event, event.index) for event in events], headers=headers)


def _index(events: Sequence[EventInfo]) -> Index:
    return events[-1].index if events else 1


def _is_for(event: FireEvent, node: str, services: Iterable[ServiceDefinition]) -> bool:
    """Return whether the event's filters match this host."""
    if not _matches(event.node_filter, [node]):
        return False
    return not event.service_filter or any(
        _matches(event.service_filter, [service.name, service.id]) and _matches(event.tag_filter, service.tags)
        for service in services
    )


def _matches_request(info: EventInfo, node: str, service: str, tag: str) -> bool:
    """Return whether the event would reach the node, service and tag that the request names."""
    event = info.event
    pairs = ((event.node_filter, node), (event.service_filter, service), (event.tag_filter, tag))
    return all(not given or _matches(pattern, [given]) for pattern, given in pairs)


def _matches(pattern: str, names: Iterable[str]) -> bool:
    """Return whether the pattern matches any of the names. An invalid pattern from another client
    matches nothing."""
    try:
        matches: Callable[[str], bool] = compile_pattern(pattern).matches
        return not pattern or any(map(matches, names))
    except InvalidError:
        return False


_FILTERS = (
    ("node", "nodes whose name matches"),
    ("service", "nodes with a matching service"),
    ("tag", "a matching service tag"),
)

ENDPOINTS = (
    Endpoint(
        "PUT",
        "/v1/event/fire/{name}",
        _fire,
        "Fire a user event",
        parameters=tuple(Parameter(name, f"A regular expression: for {text}") for name, text in _FILTERS),
        body_limit=64 * 1024,
    ),
    Endpoint(
        "GET",
        "/v1/event/list",
        _list,
        "Recent user events for this host",
        about_host=True,
        parameters=(
            Parameter("name", "Events of this name"),
            *(Parameter(name, f"Events that reach this {name}") for name, _ in _FILTERS),
        ),
        cache="none",
    ),
)

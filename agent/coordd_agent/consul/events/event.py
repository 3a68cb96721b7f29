"""/v1/event: user events, which are short messages to all agents. Each agent lists those that match
its host.

The index of a list is the index of its last event, and a blocking query waits for a new event.
"""

import uuid
from collections.abc import Mapping, Sequence
from functools import partial

from coordd import limits
from coordd.client.request_types import expect
from coordd.errors import InvalidError
from coordd.expressions.patterns import CompileBudget
from coordd.messages.event import EventInfo, Events, FireEvent, ListEvents, event_id
from coordd.types import Index
from coordd_agent.consul.endpoint import Answer, Endpoint, Parameter, Request, Write
from coordd_agent.consul.events.targets import Target
from coordd_agent.consul.parameters import read_options
from coordd_agent.consul.replies import INDEX, acl_filter_headers
from coordd_agent.consul.schemas import Event
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.httpserver.paths import shown

_TOO_LONG = (
    '1 error occurred:\n\t* error broadcasting event to segment "": '
    f"user event exceeds configured limit of {limits.EVENT.size} bytes before encoding\n\n"
)


async def _fire(request: Request) -> Write[Event]:
    name = shown(request.arguments["name"])
    if not name:
        raise HttpError(400, "Missing name")
    filters = {kind: request.first(kind) for kind in ("node", "service", "tag")}
    if filters["tag"] and not filters["service"]:
        raise HttpError(500, "Cannot provide tag filter without service filter")
    if len(name.encode()) + len(request.body) > limits.EVENT.size:
        raise HttpError(500, _TOO_LONG)
    # The servers deny any other caller before they compile anything. Their permissions are the newest.
    if any(filters.values()) and (await request.cluster.authorizer()).allows("event", name, "write"):
        await request.cluster.budget.in_thread(partial(_check_filters, filters), request.token)
    event = FireEvent(str(uuid.uuid4()), name, request.body, *filters.values())
    return Write(event, lambda done: _event(event, done.index))


def _check_filters(filters: Mapping[str, str]) -> None:
    """Raises: HttpError."""
    budget = CompileBudget(limits.EVENT_PATTERNS)
    for kind, pattern in filters.items():
        try:
            budget.compile(pattern)
        except InvalidError as error:
            raise HttpError(500, f"Invalid {kind} filter: {error.text}") from error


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
    query = ListEvents(request.first("name"))
    known, seen = read_options(request.parameters).index, 0
    latest = await request.cluster.read(query)
    events = await _select(request, expect(latest.value, Events))
    while _index(events) == known and latest.index > seen:
        seen = latest.index
        latest = await request.cluster.read_after(query, seen)
        events = await _select(request, expect(latest.value, Events))
    headers = {INDEX: str(_index(events)), **acl_filter_headers(latest.filtered, request.token)}
    return Answer([_event(event.event, event.index) for event in events], headers=headers)


async def _select(request: Request, stored: Events) -> list[EventInfo]:
    """Return the events for this host and request. New events are matched against the current services."""
    agent, wanted = request.agent, [request.first(kind) for kind, _ in _FILTERS]
    services = [service.definition for service in agent.local.registered.services.values()]
    return await Target(agent.node, services, wanted, agent.event_verdicts).select(stored.events, request.cluster)


def _index(events: Sequence[EventInfo]) -> Index:
    return events[-1].index if events else 1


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

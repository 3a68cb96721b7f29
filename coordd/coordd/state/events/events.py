"""The last user events, as in Consul. Agents apply the filters, because they know their services."""

import msgspec

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.messages.command import Done
from coordd.messages.event import EventInfo, Events, FireEvent, ListEvents
from coordd.messages.refusals import Invalid, Refused
from coordd.state.access import visible
from coordd.state.limits import check_name, check_text
from coordd.state.rows import Rows
from coordd.state.schema import EventRow


def fire(rows: Rows, command: FireEvent) -> Done:
    check_name("event id", command.id, strict=True)
    check_name("event name", command.name, length=limits.EVENT.size)
    if len(command.name.encode()) + len(command.payload) > limits.EVENT.size:
        raise Refused(Invalid.EVENT_TOO_LARGE, limits.EVENT.size)
    for text in (command.node_filter, command.service_filter, command.tag_filter):
        check_text("event filter", text, limits.EVENT_FILTER.size)
    excess = rows.events.count + 1 - rows.limits.events
    for old in rows.events.select("ORDER BY fired LIMIT ?", (max(0, excess),)):
        rows.events.delete(old.fired)
    rows.events.put(EventRow(rows.index, *msgspec.structs.astuple(command)))
    rows.touch("events")
    rows.touch("event", command.name)
    return Done(rows.index)


def listed(rows: Rows, query: ListEvents, authorizer: Authorizer, accessor: str) -> Events:
    readable = visible.where(authorizer, "event", "events", "name", "fired")
    if query.name:
        readable = (
            visible.Sql("name = ?", (query.name,))
            if authorizer.allows("event", query.name, "read")
            else visible.Sql("0")
        )
    events = rows.events.select(f"WHERE {readable.text} ORDER BY fired", readable.values)
    seen = (row for row in events if authorizer.allows("event", row.name, "read"))
    return Events(tuple(EventInfo(row.fired, FireEvent(*row[1:])) for row in seen))

"""`coordctl event`: send short messages to the agents, and list the last ones."""

import uuid
from typing import Annotated

import typer

from coordd.messages.command import Done
from coordd.messages.event import EventInfo, Events, FireEvent, ListEvents, event_id
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.documents import Document, text_or_base64


@command
def event(
    call: Call,
    payload: Annotated[str, typer.Argument(help="The payload; at most 512 bytes, including the name.")] = "",
    name: Annotated[str, typer.Option(help="The event's name. Omit it to list recent events.")] = "",
    node: Annotated[str, typer.Option(metavar="REGEX", help="Only for nodes whose name matches.")] = "",
    service: Annotated[str, typer.Option(metavar="REGEX", help="Only for nodes with a matching service.")] = "",
    tag: Annotated[
        str, typer.Option(metavar="REGEX", help="With --service: only if the service has a matching tag.")
    ] = "",
) -> None:
    if not name:
        if payload or node or service or tag:
            raise UsageError("an event needs a name: --name NAME")
        rows = [_document(info) for info in call.link.read(ListEvents(), Events).events]
        call.render.rows(rows, ["name", "payload", "node", "service", "tag", "id"])
        return
    if tag and not service:
        raise UsageError("--tag requires --service")
    fired = FireEvent(str(uuid.uuid4()), name, payload.encode("utf-8", "surrogateescape"), node, service, tag)
    done = call.link.write(fired, Done)
    id_ = event_id(fired, done.index)
    call.render.done(f"event {name} is sent, id {id_}", id=id_, name=name, index=done.index)


def _document(info: EventInfo) -> Document:
    event = info.event
    return {
        "id": event_id(event, info.index),
        "name": event.name,
        **text_or_base64("payload", event.payload),
        "node": event.node_filter,
        "service": event.service_filter,
        "tag": event.tag_filter,
        "index": info.index,
    }

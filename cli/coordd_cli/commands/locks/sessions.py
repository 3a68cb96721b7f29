"""`coordctl session`: list and destroy sessions. Destroying one releases its locks and deletes its
ephemeral keys."""

from typing import Annotated

import typer

from coordd.messages.command import DestroySession, Done
from coordd.messages.query import ListSessions, Sessions
from coordd_cli.call import Call, command
from coordd_cli.parsing import completion
from coordd_cli.parsing.command_groups import noun
from coordd_cli.render import as_object

app = noun()


@app.command("list")
@command
def list_(call: Call, node: Annotated[str, typer.Option(help="Only sessions of this node.")] = "") -> None:
    """List sessions."""
    sessions = call.link.read(ListSessions(node=node), Sessions).sessions
    rows = [as_object(session) for session in sessions]
    call.render.rows(rows, ["id", "name", "node", "ttl_ms", "lock_delay_ms", "behavior"])


@app.command("destroy")
@command
def destroy(
    call: Call, id: Annotated[str, typer.Argument(help="The session's id.", autocompletion=completion.sessions)]
) -> None:
    """Destroy a session, which releases its locks or deletes its keys. Succeeds even if the session does not exist.

    The next waiter gets a lock even if its holder is still working. To stop the holder first, use
    `coordctl lock release`.
    """
    existed = bool(id and call.link.read(ListSessions(id=id), Sessions).sessions)  # an empty id lists all
    done = call.link.write(DestroySession(id), Done)
    message = f"session {id} has ended" if existed else f"nothing to destroy: there is no session {id}"
    call.render.done(message, id=id, index=done.index, ended=existed)
    if not existed and call.link.filtered:
        call.render.note(f"warning: if session {id} was hidden from this token, it has ended now")
    if existed or call.link.filtered:
        call.render.note(
            "warning: if the session held a lock, the next holder may start before the old one has stopped",
            "to take a lock from a running holder safely, use: coordctl lock release NAME --reason TEXT",
        )

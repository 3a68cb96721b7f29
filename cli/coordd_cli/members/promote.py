"""`coordctl operator raft promote`: make a learner or a standby a voter."""

from typing import Annotated

import typer

from coordd.messages.client import Ok, PromoteServerRequest
from coordd_cli.core.call import Call, command
from coordd_cli.core.parsing import completion


@command
def promote(
    call: Call,
    name: Annotated[
        str, typer.Argument(help="The name or id of the learner or standby.", autocompletion=completion.servers)
    ],
    replaces: Annotated[
        str | None,
        typer.Option(
            metavar="VOTER", help="The voter that becomes a standby in its place.", autocompletion=completion.servers
        ),
    ] = None,
) -> None:
    """Make a learner or a standby a voter, and wait until it is one. With --replaces, a standby and a voter swap
    their roles."""
    reply = call.link.request(PromoteServerRequest(name, replaces or ""), Ok)
    done = f"{name} is a voter" + (f", and {replaces} stands by" if replaces else "")
    call.render.done(done, name=name, replaces=replaces, index=reply.index)
    for warning in reply.warnings:
        call.render.note(f"warning: {warning}")

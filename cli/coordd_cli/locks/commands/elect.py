"""`coordctl elect`: run a command on the one host that leads, or show which one leads."""

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.errors import DeniedError, NotFoundError
from coordd.messages.keyspace import is_lease
from coordd.messages.lock import WantedLock
from coordd.messages.query import ListLocks, Locks
from coordd.processes.advice import shell_command
from coordd.processes.platforms import require_linux
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.documents import Document, text_or_base64
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.values import duration
from coordd_cli.core.render import as_json, visible
from coordd_cli.locks.commands.lock import PASS_EXIT, TTL, validate_name, warn_if_consul_differs

if TYPE_CHECKING:
    from coordd.client import Election, Leader


@command
def elect(
    call: Call,
    name: Annotated[str, typer.Argument(help="The election's name.", autocompletion=completion.locks)],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="The command to run while this host is the leader."),
    ] = None,
    value: Annotated[str, typer.Option(help="The value that others see for the leader; HOST:PROCESS by default.")] = "",
    ttl: TTL = 15_000,
    wait: Annotated[int | None, duration("How long to campaign; forever by default.", is_maximum=True)] = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Without a command: print each new leader until interrupted.")
    ] = False,
    pass_exit: PASS_EXIT = False,
) -> None:
    """One of the hosts that run this is elected, and the others wait in a queue. The command gets its fencing token in
    COORD_LOCK_TOKEN, and is killed before another host can be elected (exit code 6). Printing the leader
    requires only read permission on the key NAME/.lock.
    """
    if not arguments:
        _show(call, name, follow)
        return
    if follow:
        raise UsageError("--follow can't be combined with a command")
    validate_name("elect", name, arguments[0])
    require_linux("running a command under `coordctl elect`")
    from coordd_cli.locks.locked_run import run_locked

    warn_if_consul_differs(call, name)

    def create(remaining: Sequence[WantedLock], left: float | None) -> Election:
        proclaimed, purpose = value or f"{socket.gethostname()}:{os.getpid()}", value[:512] or "leads"
        return call.link.client.election(name, proclaimed, ttl=ttl / 1000, wait=left, purpose=purpose)

    wait_s = None if wait is None else wait / 1000
    status = run_locked(call, [WantedLock(name)], create, arguments, ttl=ttl / 1000, wait=wait_s)
    if status:
        raise typer.Exit(status if pass_exit else 1)


def _show(call: Call, name: str, follow: bool) -> None:
    if not follow:
        leader = call.link.client.leader(name)
        if leader is None:
            _refuse_etcd(call, name)
            raise NotFoundError(f"nobody leads {name!r}")
        _print(call, name, leader)
        return
    for leader in call.lasting_link.client.observe(name):
        _print(call, name, leader)


def _refuse_etcd(call: Call, name: str) -> None:
    """Raise NotFoundError if the leader is an etcd client, which publishes its name under another
    key."""
    with suppress(DeniedError):
        result = call.link.client.read(ListLocks(name)).value
        if isinstance(result, Locks) and any(is_lease(lock.holder) for lock in result.locks):
            listen = shell_command("etcdctl elect {} --listen", name)
            raise NotFoundError(f"an etcd client leads {name!r}: see `{listen}`")


def _print(call: Call, name: str, leader: Leader | None) -> None:
    facts: Document = {"election": name, "leader": None, "session": ""}
    if leader is not None:
        facts |= {**text_or_base64("leader", leader.value), "session": leader.session}
    if call.render.json:
        print(as_json(facts), flush=True)
    else:
        named = visible(leader.value) or f"(session {leader.session})" if leader is not None else "(nobody)"
        print(named, flush=True)

"""Complete names from the cluster in the shell: keys, services, nodes, locks, servers and others.

A completion must neither wait long nor print anything. If no answer comes within a second, no names
are offered.
"""

import os
import shlex
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, get_args

import typer

from coordd.errors import CoorddError
from coordd.messages import local
from coordd.messages import query as q
from coordd.messages.acl_query import ListRoles
from coordd.messages.client import Servers, ServersRequest
from coordd.messages.command import CheckStatus
from coordd.messages.groups import ListGroups
from coordd.types import server_name
from coordd_cli.core.call import COMPLETE, Call, with_saved_login
from coordd_cli.core.settings import resolve, system_file, user_file

if TYPE_CHECKING:
    from coordd.messages.query import Query

SECONDS = 1.0
MAX_NAMES = 500
_SHARED = ("agent", "servers", "token_file")

Complete = Callable[[typer.Context, str], list[str]]


def _complete(find: Callable[[Call, str], Iterable[str]]) -> Complete:
    """Make a completion for typer. `find` returns the names for what was typed so far."""

    def complete(context: typer.Context, incomplete: str) -> list[str]:
        with suppress(CoorddError):
            options = _given(context) | {"timeout_s": SECONDS}
            resolved = resolve(options, os.environ, user_file(os.environ), system_file())
            call = Call(with_saved_login(resolved, os.environ))
            try:
                matches = [
                    name for name in find(call, incomplete) if name.startswith(incomplete) and name.isprintable()
                ]
                return _for_the_line(matches[:MAX_NAMES], incomplete)
            finally:
                call.close()
        return []

    return complete


def _for_the_line(names: list[str], typed: str) -> list[str]:
    """Quote names for bash, which inserts them verbatim: a key may be called `$(reboot)`. Bash
    accepts only names that start with the typed text, so offer nothing if that text itself needs
    quoting."""
    if not os.environ.get(COMPLETE, "").startswith("bash"):
        return names
    if typed and shlex.quote(typed) != typed:
        return []
    return [typed + shlex.quote(rest) if (rest := name.removeprefix(typed)) else name for name in names]


def _names(query: Callable[[str], Query], names: Callable[[Any], Iterable[str]]) -> Complete:
    """Make a completion from a query and the names in its result."""
    return _complete(lambda call, typed: names(call.link.client.read(query(typed), consistency="stale").value))


def _given(context: typer.Context | None) -> dict[str, Any]:
    """Return the shared options that are in the line already."""
    options: dict[str, Any] = {}
    while context is not None:
        options = {name: value for name in _SHARED if (value := context.params.get(name))} | options
        context = context.parent  # type: ignore[assignment]  # click's, which has the same
    return options


def _token_names(result: q.Tokens) -> list[str]:
    """Return the names of tokens, and then all accessors."""
    from coordd.access.builtin import NAMED, is_token_name

    names = {token.description for token in result.tokens if token.details.method == NAMED}
    return [*sorted(filter(is_token_name, names)), *(token.accessor for token in result.tokens)]


keys = _names(lambda typed: q.KvList(typed, keys_only=True, separator="/"), lambda result: result.keys)
services = _names(lambda typed: q.ListServices(), lambda result: [name for name, _ in result.services])
nodes = _names(lambda typed: q.ListNodes(), lambda result: [node.node for node in result.nodes])
locks = _names(lambda typed: q.ListLocks(keys=True), lambda result: [lock.name for lock in result.locks])
sessions = _names(lambda typed: q.ListSessions(), lambda result: [session.id for session in result.sessions])
policies = _names(lambda typed: q.ListPolicies(brief=True), lambda result: [policy.name for policy in result.policies])
roles = _names(lambda typed: ListRoles(), lambda result: [role.name for role in result.roles])
groups = _names(lambda typed: ListGroups(), lambda result: [group.name for group in result.groups])
tokens = _names(lambda typed: q.ListTokens(), _token_names)
servers = _complete(
    lambda call, typed: [server_name(server.id) for server in call.link.request(ServersRequest(), Servers).servers]
)
instances = _complete(
    lambda call, typed: [
        info.service.id
        for info in call.link.local_read(local.ListLocalServices(with_owners=True), q.Registered).services
    ]
)
"""Ids of the services that are registered at the agent."""
checks = _complete(
    lambda call, typed: [info.check.id for info in call.link.local_read(local.ListLocalChecks(), q.Checks).checks]
)
"""Ids of the checks that are registered at the agent."""


def statuses(incomplete: str) -> list[str]:
    return [status for status in get_args(CheckStatus) if status.startswith(incomplete)]


_WATCHED = {"kv": keys, "service": services, "node": nodes, "check": services, "lock": locks}


def watchable(incomplete: str) -> list[str]:
    return [kind for kind in _WATCHED if kind.startswith(incomplete)]


def watched(context: typer.Context, incomplete: str) -> list[str]:
    """Complete names of the kind given earlier on the command line, such as `service`."""
    find = _WATCHED.get(context.params.get("kind") or "")
    return find(context, incomplete) if find else []

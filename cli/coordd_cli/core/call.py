"""The context that every command shares: settings, connection, output and exit codes.

`@command` turns a function into a typer command:

    @command
    def get(call: Call, key: str) -> None:
        call.render.record(as_object(call.link.read(KvGet(key), KvPairs)))

It adds the shared options, such as --token-file, and builds the `Call` from them. If the function
raises a coordd error, the message is printed and the process exits with that error's exit code
(`exits.py`).

Shared options may also precede the command's name. One that follows the name overrides them.
"""

import functools
import inspect
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, TypeAlias

import typer

from coordd.errors import ConfigError, CoorddError, DeniedError, NoPathError, NotFoundError, RequestError
from coordd.processes.platforms import require_linux
from coordd_cli.core.exits import ConsulDeniedError, ExitCode, exit_code
from coordd_cli.core.parsing.values import duration_in
from coordd_cli.core.render import Renderer
from coordd_cli.core.settings import (
    DamagedLoginError,
    Resolved,
    is_login_file,
    login_directory,
    resolve,
    system_file,
    user_file,
)

if TYPE_CHECKING:
    from coordd_cli.core.connect import Link


AGENT: TypeAlias = Annotated[Path | None, typer.Option("--agent", help="Socket of the local agent.")]
SERVERS: TypeAlias = Annotated[
    list[str] | None,
    typer.Option(
        "--server", metavar="ADDRESS@KEY", help="Connect to this server instead of the agent. May be repeated."
    ),
]
TOKEN_FILE: TypeAlias = Annotated[Path | None, typer.Option("--token-file", help="File with the ACL token's secret.")]
OUTPUT: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--output",
        "-o",
        metavar="table|json",
        help="Output format; table by default.",
        callback=lambda value: value and value.removeprefix("="),  # -o=json, as kubectl takes it
    ),
]
TIMEOUT: TypeAlias = Annotated[float | None, duration_in("s", "Request timeout; 10s by default.", "--timeout")]
DATACENTER: TypeAlias = Annotated[
    str | None,
    typer.Option("--datacenter", metavar="NAME", help="Query this joined datacenter, using one of its tokens."),
]
CONSISTENCY: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--consistency",
        metavar="default|consistent|stale",
        help="Who serves a read: the leader; any server, after a quorum check; any server, possibly stale.",
    ),
]

SHARED: dict[str, Any] = {
    "agent": AGENT,
    "servers": SERVERS,
    "token_file": TOKEN_FILE,
    "output": OUTPUT,
    "timeout_s": TIMEOUT,
    "consistency": CONSISTENCY,
    "datacenter": DATACENTER,
}
"""The options of every command, by the names of their parameters."""
COMPLETE = "_COORDCTL_COMPLETE"
"""The environment variable by which the shell asks for a completion."""
_LINUX_ONLY = ("dev", "demo", "setup", "install-units")
_STREAMING = ("template", "watch")
"""Commands whose warnings can't wait for the exit, except with --once."""
_LOCKING = ("elect", "lock")
"""Commands that handle a rate limit themselves, within their own deadlines."""
_WITHOUT_LOGIN = ("dev", "demo", "setup", "import")
"""Commands that ignore a saved login, because they store their token or send it to another destination."""
_AGENT_POLL_S = 0.5
_CONTEXT = "typer_context"
_HOW_TO_BE_ALLOWED = (
    "--token-file or COORD_TOKEN_FILE names the file with a token's secret. "
    "An operator can create one: coordctl acl token create"
)
_HOW_TO_LOG_IN = "If the cluster has a browser login, use: coordctl login."
_LOG_IN_AGAIN = "Log in again: coordctl login"
EXPIRED_LOGIN = "your login has expired or was revoked"
_DATACENTER_ADVICE = (
    "--datacenter must be the cluster_name of the local cluster or of a joined one, not an agent's dns.datacenter. "
    "`coordctl datacenter list` shows the joined clusters, and whether they can be reached."
)
_OUTAGE_ADVICE = {
    ExitCode.NO_LEADER: "`coordctl members` shows which servers are missing. Reads with --consistency stale need no leader.",
    ExitCode.OUTCOME_UNKNOWN: "Check the result before you retry. `coordctl members` shows whether servers are missing.",
}


class UsageError(ConfigError):
    """An error for options or arguments that do not fit together (exit code 2)."""


class Call:
    """One run of a command, with its settings."""

    def __init__(self, resolved: Resolved, *, retries_rate_limited: bool = False) -> None:
        self.resolved = resolved
        self.settings = resolved.settings
        self.render = Renderer(resolved.settings.output)
        self._retries_rate_limited = retries_rate_limited
        self._link: Link | None = None
        self.explains_denials = True
        """Whether a denial concerns the token of the settings, so that the message names that token."""
        self.accepts_login = not resolved.settings.datacenter
        """Whether this command would use a saved login, so that a denial may suggest one."""

    def ignore_login(self) -> None:
        """Do without a saved login, and don't suggest one. Call this before the first request."""
        self.accepts_login = False
        if self.resolved.uses_saved_login:
            self.resolved = self.resolved.without_token()
            self.settings = self.resolved.settings

    @property
    def link(self) -> Link:
        return self._opened(lasting=False)

    @property
    def lasting_link(self) -> Link:
        """Return the connection for a long-running command, which waits if the agent is
        unavailable. Block while the choice of that connection is provisional."""
        while (link := self.provisional_link).is_provisional:
            self.render.note(f"warning: {link.peer_description} can't be reached; retrying")
            while not link.agent_has_started():
                time.sleep(_AGENT_POLL_S)
            self.close()
        return link

    @property
    def provisional_link(self) -> Link:
        """Like `lasting_link`, but never block. The caller must replace a link that `is_provisional`."""
        return self._opened(lasting=True)

    def _opened(self, *, lasting: bool) -> Link:
        if self._link is None:
            from coordd_cli.core.connect import Link

            self._link = Link(
                self.resolved, lasting=lasting, retries_rate_limited=self._retries_rate_limited and not lasting
            )
        return self._link

    @property
    def about_token(self) -> str:
        """Return a phrase that names the token in use, to append to a permission error."""
        return f"(token: {self.resolved.token_source if self._has_token else 'none given'})"

    @property
    def advice(self) -> str:
        """Return a hint on how to get a token, or "" if one is set. It is printed after a
        permission error."""
        return "" if self._has_token else _HOW_TO_BE_ALLOWED

    def explain_denial(self, error: DeniedError) -> tuple[str, str]:
        """Return the message for a denial, and the advice. This sends no request."""
        from coordd.access.authorizer import ANONYMOUS_HINT
        from coordd.messages.reasons import UNKNOWN_TOKEN

        if isinstance(error, DamagedLoginError):
            return str(error), _LOG_IN_AGAIN
        if self._link is not None and error is self._link.denial_without_login:
            self.ignore_login()
        if error.reason == UNKNOWN_TOKEN and self.resolved.uses_saved_login:
            return EXPIRED_LOGIN, _LOG_IN_AGAIN
        sentence = f"{str(error).removesuffix(ANONYMOUS_HINT)} {self.about_token}"
        if self.advice and self.resolved.is_login:
            return sentence, f"This request does not use your login. {self.advice}"
        if self.advice and self.accepts_login and not self.render.json:  # in JSON, the advice is part of `text`
            return sentence, f"{_HOW_TO_LOG_IN} {self.advice}"
        return sentence, self.advice

    def outage_advice(self, status: ExitCode) -> str:
        """Return the next step after a request has failed with this exit code, or ""."""
        return "" if self._link is None or self.render.json else _OUTAGE_ADVICE.get(status, "")

    @property
    def _has_token(self) -> bool:
        return bool(self.resolved.read_token())

    @property
    def left_out(self) -> str:
        """Return a warning if ACLs filtered the results, or "". Without it, an empty list would
        look like an empty catalog."""
        is_filtered = self._link is not None and self._link.filtered
        return f"results are filtered by ACLs {self.about_token}" if is_filtered else ""

    def close(self) -> None:
        """Close the connection. The next use opens another one, and reads the token file again."""
        link, self._link = self._link, None
        if link is not None:
            link.close()


def with_saved_login(resolved: Resolved, environ: Mapping[str, str]) -> Resolved:
    """Return the settings with the saved login, if one applies. Without any saved login, this imports nothing."""
    if (named := resolved.token_path) is not None and is_login_file(named):
        resolved = replace(resolved, is_login=True)
        return resolved.without_token() if resolved.settings.datacenter else resolved
    if resolved.names_token or resolved.settings.datacenter or not has_logins(environ):
        return resolved
    from coordd_cli.core.saved_login import applicable_login

    file = applicable_login(resolved, environ)
    return resolved if file is None else resolved.with_login(file)


def has_logins(environ: Mapping[str, str]) -> bool:
    try:
        return (directory := login_directory(environ)) is not None and bool(os.listdir(directory))
    except OSError:
        return False


def remember_options(context: typer.Context, given: dict[str, Any]) -> None:
    """Record the shared options parsed so far. A subcommand's options override its parent's."""
    context.obj = {**(context.obj or {}), **{key: value for key, value in given.items() if value not in (None, [])}}


def command[**P](function: Callable[Concatenate[Call, P], None]) -> Callable[..., None]:
    """Turn a function into a command for typer. Its own options hide shared ones of that name."""
    shared = SHARED.keys() - inspect.signature(function).parameters.keys()

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> None:
        context: typer.Context = kwargs.pop(_CONTEXT)
        remember_options(context, {key: kwargs.pop(key) for key in shared})
        if context.invoked_subcommand is not None:
            return  # a noun such as `kv`, whose verb runs next
        render = Renderer(context.obj.get("output", os.environ.get("COORD_OUTPUT", "")))
        call: Call | None = None
        try:
            name = context.find_root().invoked_subcommand
            resolved = resolve(context.obj, os.environ, user_file(os.environ), system_file())
            call = Call(with_saved_login(resolved, os.environ), retries_rate_limited=name not in _LOCKING)
            if name in _WITHOUT_LOGIN:
                call.ignore_login()
            render = call.render
            if name not in _STREAMING or kwargs.get("once"):
                render.defer_warnings()
            if name in _LINUX_ONLY:
                require_linux(f"`coordctl {name}`")
            function(call, *args, **kwargs)
            if call.left_out:
                render.note(call.left_out, call.advice)
        except (CoorddError, UnicodeEncodeError, OSError) as error:
            if isinstance(error, OSError) and error.filename is None:
                raise  # the output can't be written, which `main` reports
            raise typer.Exit(_report(_as_coordd_error(error), render, call)) from error
        finally:
            if call is not None:
                call.close()
            render.flush_warnings()

    _add_parameters(run, function)
    return run


def _as_coordd_error(error: CoorddError | UnicodeEncodeError | OSError) -> CoorddError:
    """Convert a file error, or an argument that is not UTF-8, to a coordd error."""
    if isinstance(error, OSError):
        return CoorddError(f"{error.filename} can't be used: {error.strerror}")
    if isinstance(error, CoorddError) and not isinstance(error.__cause__, UnicodeEncodeError):
        return error
    return UsageError("an argument is not valid UTF-8")


def _add_parameters(run: Callable[..., None], function: Callable[..., None]) -> None:
    """Give `run` the signature for typer: without `call`, and with the shared options."""
    signature = inspect.signature(function)
    own = list(signature.parameters.values())[1:]
    kind = inspect.Parameter.KEYWORD_ONLY
    shared = [inspect.Parameter(_CONTEXT, kind, annotation=typer.Context)]
    shared += [
        inspect.Parameter(key, kind, default=None, annotation=type_)
        for key, type_ in SHARED.items()
        if key not in signature.parameters
    ]
    parameters = [*(parameter.replace(kind=kind) for parameter in own), *shared]
    run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}


def _report(error: CoorddError, render: Renderer, call: Call | None) -> ExitCode:
    """Print the error of a failed command, and return its exit code."""
    status = exit_code(error)
    code = error.code if isinstance(error, RequestError) else "usage" if isinstance(error, ConfigError) else "error"
    sentence, advice = str(error), call.outage_advice(status) if call else ""
    if isinstance(error, DeniedError) and not isinstance(error, ConsulDeniedError) and call and call.explains_denials:
        sentence, advice = call.explain_denial(error)
    if isinstance(error, NotFoundError) and call is not None and call.left_out:
        sentence, advice = f"{sentence}; {call.left_out}", call.advice
    if isinstance(error, NoPathError) and call is not None and call.settings.datacenter and not render.json:
        advice = _DATACENTER_ADVICE
    render.error(sentence, code, status, advice)
    return status

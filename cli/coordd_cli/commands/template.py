"""`coordctl template`: make files from services and keys, keep them up to date, and run a command
when one has changed.

The templates are rendered whenever their data may have changed. A file whose content stays the same
is not written. If the command fails, it is run again, even after a restart of coordctl: until the
command has succeeded, an empty file named `.NAME.due` lies beside the file.
"""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.errors import ConfigError, CoorddError, DeniedError, TimedOutError, TransportError
from coordd.limits.reader import has_content
from coordd.processes.advice import arguments_of, shell_command
from coordd.processes.file_access import exists, is_replaceable
from coordd.processes.terminal import print_bytes
from coordd_cli.call import Call, UsageError, command
from coordd_cli.files import replace_file, require_writable
from coordd_cli.parsing.values import duration
from coordd_cli.signals import Reload, exit_on_sigterm, reload_on_sighup
from coordd_cli.watching.handler import print_when_possible, retry_backoff, run_handler

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordd.messages.query import QueryResult
    from coordd_cli.watching.latest import Latest
    from coordd_cli.watching.remote import AnyQuery
    from coordd_cli.watching.templates import Rendering


@command
def template(
    call: Call,
    files: Annotated[
        str, typer.Argument(metavar="IN:OUT", help="A template and its output file; - as OUT prints the result.")
    ],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="The command to run when a file has changed."),
    ] = None,
    more: Annotated[
        list[str] | None, typer.Option("--also", metavar="IN:OUT", help="An additional template. May be repeated.")
    ] = None,
    consul: Annotated[bool, typer.Option("--consul", help="Use consul-template's syntax (Go templates).")] = False,
    once: Annotated[bool, typer.Option("--once", help="Render the files, run the command, and exit.")] = False,
    settle: Annotated[int, duration("How long to batch changes before rendering.")] = 0,
) -> None:
    """Render files from services and keys, and again whenever they change: coordctl template web.j2:web.conf --
    COMMAND.

    Templates use Jinja2, or consul-template's syntax with --consul. If no file changes, nothing is written and the
    command does not run. A command that fails is retried. If a template can't be rendered from the current data,
    its file is left unchanged. SIGHUP reloads the templates.
    """
    exit_on_sigterm()
    reload = reload_on_sighup()
    about_agent = partial(_about_agent, call, once) if consul else None
    targets = [_Target(each, about_agent) for each in (files, *(more or ()))]
    _Run(call, targets, arguments or [], once, settle / 1000, reload).run()


def _about_agent(call: Call, once: bool, metric: str) -> str:
    """Return one of the agent's metrics. Unless `once` is set, wait for the agent."""
    from coordd.messages.client import Info, InfoRequest

    backoff = retry_backoff()
    while True:
        try:
            metrics = call.link.request(InfoRequest(), Info).figures
            if "cluster_name" in metrics:  # a server, whose cluster has the datacenter's name
                metrics = {"datacenter": metrics["cluster_name"]} | metrics
        except (TransportError, TimedOutError) as error:
            if once:
                raise
            call.render.note(f"{error}; this will be tried again")
            time.sleep(backoff.next())
        else:
            if metric not in metrics:
                raise CoorddError(f"the agent's own {metric} is not available from a server")
            return str(metrics[metric])


class _Target:
    def __init__(self, words: str, about_agent: "Callable[[str], str] | None") -> None:
        """Read the template in `words`, IN:OUT. Raises: UsageError, ConfigError."""
        from coordd_cli.watching.templates import ConsulTemplate, Template

        source, colon, target = words.rpartition(":")
        if not colon or not source or not target:
            raise UsageError(f"{words!r} is not IN:OUT, a template and the file that it makes")
        if ":" in source and not exists(Path(source)):
            source, made, command = words.split(":", 2)
            example = shell_command("coordctl template {} -- {}", f"{source}:{made}", arguments_of(command))
            raise UsageError(f"put the command at the end: {example}")
        self._read = (
            partial(ConsulTemplate, Path(source), about_agent) if about_agent else partial(Template, Path(source))
        )
        self.template: ConsulTemplate | Template = self._read()
        self.path = None if target == "-" else Path(target)
        if self.path is not None:
            require_writable(self.path)
        self._replaceable = self.path is not None and is_replaceable(self.path)
        self._written: bytes | None = None
        """What was last written to an output that can't be read again, such as a pipe."""
        real = self.path.resolve() if self.path and self._replaceable else None
        self._due = real.with_name(f".{real.name}.due") if real else None
        """A file that exists from before the target changes until the command has succeeded. The
        next start of coordctl finds it."""

    def read_again(self) -> None:
        """Read the template's file again. Raises: ConfigError. The template then stays as it was."""
        self.template = self._read()

    @property
    def due(self) -> bool:
        """Return whether the file has changed, and the command has not succeeded since."""
        return self._due is not None and exists(self._due)

    def done(self) -> None:
        if self._due is not None:
            with suppress(OSError):
                self._due.unlink()

    def write(self, content: bytes, show: "Callable[[bytes], None]", hidden: str = "") -> bool:
        """Write the content, unless the file has it already. Returns whether it was written.
        Raises: DeniedError for an existing file if the token may see nothing of what `hidden` names."""
        if self.path is None or not self._replaceable:
            if content == self._written:
                return False
            if self.path is None:
                show(content)
            else:
                replace_file(self.path, content)
            self._written = content
            return True
        with suppress(OSError):
            if has_content(self.path, content):
                return False
            if hidden:
                raise DeniedError(f"the token may not read all of {hidden}, so {self.path} stays as it is")
        if self._due is not None:
            with suppress(OSError):  # `replace_file` reports it if nothing can be written
                self._due.touch()
        replace_file(self.path, content)
        return True


class _Run:
    def __init__(
        self,
        call: Call,
        targets: list[_Target],
        arguments: list[str],
        once: bool,
        settle: float,
        reload: Reload,
    ) -> None:
        self._call = call
        self._targets = targets
        self._arguments = arguments
        self._once = once
        self._settle = settle
        self._reload = reload
        self._due = any(target.due for target in targets)
        """Whether a file has changed since the command last succeeded."""

    def run(self) -> None:
        from coordd_cli.watching.latest import Latest

        backoff = retry_backoff()
        again = None
        views = Latest(self._call, lasting=not self._once)
        while True:
            renderings = [target.template.render(partial(_result, views)) for target in self._targets]
            views.follow(query for rendering in renderings for query in rendering.queries)
            if all(rendering.whole for rendering in renderings):
                again = backoff.after(self._write(views, renderings) and (not self._due or self._run_command()))
                if self._once:
                    return
            views.wait(again, partial(self._is_due, renderings))
            time.sleep(self._settle)
            if self._reload.due:
                self._read_again()
                views.follow(())
                views = Latest(self._call)

    def _is_due(self, renderings: "list[Rendering]") -> bool:
        """Return whether to render again for a reason other than a change in the cluster."""
        from coordd_cli.watching.templates import has_changed

        return self._reload.due or any(map(has_changed, renderings))

    def _read_again(self) -> None:
        """Read the templates again, and the token's file too, by closing the connection."""
        self._reload.due = False
        for target in self._targets:
            try:
                target.read_again()
            except ConfigError as error:
                self._call.render.note(f"{error}; the previous template is used until this is fixed")
        self._call.close()

    def _write(self, views: "Latest", renderings: "list[Rendering]") -> bool:
        """Write the files of all templates that could be rendered. Returns False if one of them
        could not be written."""
        written = True
        for target, rendering in zip(self._targets, renderings, strict=True):
            hidden = next(filter(None, (_hidden_part(views, query) for query in rendering.queries)), "")
            if rendering.fault:
                self._fail(CoorddError(rendering.fault))
                continue
            try:
                self._due |= target.write(rendering.text.encode(errors="surrogateescape"), self._show, hidden)
            except DeniedError as error:
                self._fail(error)
            except CoorddError as error:
                self._fail(error, "; this will be tried again")
                written = False
        return written

    def _show(self, content: bytes) -> None:
        if self._once:
            print_bytes(content)
        else:
            print_when_possible(content, self._call.render.note)

    def _run_command(self) -> bool:
        if self._arguments and (fault := run_handler(self._arguments)) is not None:
            self._fail(fault, ", and will be run again")
            return False
        for target in self._targets:
            target.done()
        self._due = False
        return True

    def _fail(self, error: CoorddError, what_follows: str = "") -> None:
        """Print the error and continue. With `--once` raise it, because there is no second try."""
        if self._once:
            raise error
        self._call.render.note(f"{error}{what_follows}")


def _result(views: "Latest", query: "AnyQuery") -> "QueryResult | None":
    view = views.get(query)
    return None if view is None else view.value


def _hidden_part(views: "Latest", query: "AnyQuery") -> str:
    """Describe a query's subject if ACLs hide all of it; otherwise return ""."""
    from coordd.messages import query as q
    from coordd_cli.watching.latest import hides_all
    from coordd_cli.watching.remote import RemoteQuery

    view = views.get(query)
    if view is None or not hides_all(view):
        return ""
    match query.query if isinstance(query, RemoteQuery) else query:
        case q.ServiceHealth(service=name):
            return f"service {name!r}"
        case q.NodeCatalog(node=name):
            return f"node {name!r}"
        case q.ListServices():
            return "the services"
        case q.ListNodes():
            return "the nodes"
        case q.KvList(prefix=prefix):
            return f"the keys below {prefix!r}"
    return "what it asks for"

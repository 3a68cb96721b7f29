"""`coordctl template`: make files from services and keys, keep them up to date, and run a command
when one has changed.

The templates are rendered whenever their data may have changed. A file whose content stays the same
is not written. If the command fails, it is run again, even after a restart of coordctl: until the
command has succeeded, an empty file named `.NAME.due` lies beside the file.
"""

import os
import time
from contextlib import closing, nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.errors import ConfigError, CoorddError, DeniedError, TransportError
from coordd.limits.reader import has_content
from coordd.processes.advice import arguments_of, shell_command
from coordd.processes.file_access import exists, is_replaceable
from coordd.processes.terminal import print_bytes
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.files import replace_file, replace_files, require_writable
from coordd_cli.core.parsing.values import duration
from coordd_cli.core.signals import Reload, exit_on_sigterm, reload_on_sighup
from coordd_cli.watching.handler import print_when_possible, retry_backoff, run_handler

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from coordd_cli.core.connect import Link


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
    atomic: Annotated[
        bool, typer.Option("--atomic", help="Replace a file in /dev/shm by a rename, like any other file.")
    ] = False,
    consul: Annotated[bool, typer.Option("--consul", help="Use consul-template's syntax (Go templates).")] = False,
    once: Annotated[bool, typer.Option("--once", help="Render the files, run the command, and exit.")] = False,
    settle: Annotated[int, duration("How long to batch changes before rendering.")] = 0,
    command_timeout: Annotated[
        int, duration("Kill the command and its process group after this time, and retry it.", default="none")
    ] = 0,
) -> None:
    """Templates use Jinja2, or consul-template's syntax with --consul. If no file changes, nothing is written and the
    command does not run. A command that fails is retried. No file changes unless all can be rendered and written.
    With --once, the data comes from the leader, or from the agent's cache if no leader answers. SIGHUP reloads the
    templates.
    """
    exit_on_sigterm()
    reload = reload_on_sighup()
    about_agent = cache(partial(_about_agent, call, once)) if consul else None
    targets = [_Target(each, about_agent) for each in (files, *(more or ()))]
    outputs = [target.regular_file.resolve() for target in targets if target.regular_file]
    if repeated := next((path for path in outputs if outputs.count(path) > 1), None):
        raise UsageError(f"{repeated} is the output of two templates: give each template its own file")
    _Run(
        call,
        targets,
        arguments or [],
        once=once,
        renames_in_shm=atomic,
        settle_s=settle / 1000,
        timeout_s=command_timeout / 1000,
    ).run(reload)


def _agent_metrics(link: Link, metric: str) -> Mapping[str, object]:
    from coordd.messages.client import Info, InfoRequest, Servers, ServersRequest

    try:
        metrics = link.request(InfoRequest(), Info).figures
    except DeniedError:
        if metric != "datacenter":
            raise
        servers = link.request(ServersRequest(), Servers)  # needs no permission
        return {"datacenter": servers.datacenter or servers.cluster_name}
    # A server's cluster has the datacenter's name.
    return {"datacenter": metrics["cluster_name"]} | metrics if "cluster_name" in metrics else metrics


def _about_agent(call: Call, once: bool, metric: str) -> str:
    """Return one of the agent's metrics. Unless `once` is set, wait for the agent, with a new link for
    each attempt: the command's own may be provisional."""
    from coordd_cli.core.connect import Link

    backoff = retry_backoff()
    while True:
        try:
            with closing(Link(call.resolved, lasting=True)) if not once else nullcontext(call.link) as link:
                metrics = _agent_metrics(link, metric)
        except CoorddError as error:
            if once or not (error.retryable or isinstance(error, TransportError)):
                raise
            call.render.note(f"{error}; this will be tried again")
            time.sleep(backoff.next())
        else:
            if metric not in metrics:
                raise CoorddError(f"the agent's own {metric} is not available from a server")
            return str(metrics[metric])


class _Target:
    def __init__(self, words: str, about_agent: Callable[[str], str] | None) -> None:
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
        self.regular_file = self.path if self.path and is_replaceable(self.path) else None
        self._written: bytes | None = None
        """What was last written to an output that can't be read again, such as a pipe."""
        real = self.regular_file.resolve() if self.regular_file else None
        self._due = real.with_name(f".{real.name}.due") if real else None
        """A file that exists from before the target changes until the command has succeeded. The
        next start of coordctl finds it."""
        self.marker_warning = ""
        """Set while the command is due, and that file could not be created."""

    def read_again(self) -> None:
        """Read the template's file again. Raises: ConfigError. The template then stays as it was."""
        self.template = self._read()

    @property
    def due(self) -> bool:
        """Return whether the file has changed, and the command has not succeeded since."""
        return self._due is not None and exists(self._due)

    def done(self) -> None:
        self.marker_warning = ""
        if self._due is not None:
            with suppress(OSError):
                self._due.unlink()

    def write_stream(self, content: bytes, show: Callable[[bytes], None]) -> bool:
        """Write to an output that is no regular file, unless it got this content last. Return whether it was written."""
        if content == self._written:
            return False
        self._written = None  # a failed write may have had its effect
        if self.path is None:
            show(content)
        else:
            replace_file(self.path, content)
        self._written = content
        return True

    def prepare(self, content: bytes) -> bool:
        """Return whether the regular file must be replaced, and if so mark the command as due."""
        with suppress(OSError):
            if self.regular_file and has_content(self.regular_file, content):
                return False
        if self._due is not None:
            try:
                self._due.touch()
            except OSError as error:  # the output may still be writable in place
                if not os.access(self._due, os.F_OK):
                    self.marker_warning = (
                        f"warning: {self._due} can't be created ({error.strerror}), so the next start of coordctl "
                        "will not retry the command; make the directory writable"
                    )
        return True


class _Run:
    """Performs what `TemplateCore` decides."""

    def __init__(
        self,
        call: Call,
        targets: list[_Target],
        arguments: list[str],
        *,
        once: bool,
        renames_in_shm: bool,
        settle_s: float,
        timeout_s: float,
    ) -> None:
        from coordd_cli.watching.subscriber import Subscriber
        from coordd_cli.watching.template_core import TemplateCore

        self._call = call
        self._targets = targets
        self._arguments = arguments
        self._once = once
        self._renames_in_shm = renames_in_shm
        self._timeout_s = timeout_s
        self._subscriber = Subscriber(call, lasting=not once)
        self._core = TemplateCore(
            [target.template.render for target in targets],
            self._subscriber.latest,
            once=once,
            settle_s=settle_s,
            is_due=any(target.due for target in targets),
            command=next(iter(arguments), ""),
        )

    def run(self, reload: Reload) -> None:
        from coordd_cli.watching.templates import has_changed

        while True:
            self._step()
            if self._core.is_done:
                return
            self._subscriber.wait(self._core.next_deadline)
            if reload.due:
                reload.due = False
                self._read_again()
            elif any(map(has_changed, self._core.renderings)):
                self._core.render_again()

    def _step(self) -> None:
        from coordd_cli.watching.template_core import RunCommand, WriteFiles

        for action in self._core.step(self._subscriber.deliver()):
            if isinstance(action, WriteFiles):
                self._write(action.contents)
            elif isinstance(action, RunCommand):
                self._run_command()
            else:
                self._subscriber.perform(action)

    def _read_again(self) -> None:
        """Read the templates and the credentials again."""
        for target in self._targets:
            try:
                target.read_again()
            except ConfigError as error:
                self._call.render.note(f"{error}; the previous template is used until this is fixed")
        self._subscriber.reload()
        self._core.reload([target.template.render for target in self._targets])

    def _write(self, contents: Sequence[bytes]) -> None:
        """Replace all regular files or none. Pipes and devices come last, since they have no rollback."""
        outputs = list(zip(self._targets, contents, strict=True))
        files = {
            target.regular_file: content
            for target, content in outputs
            if target.regular_file and target.prepare(content)
        }
        changed = failed = False
        try:
            replace_files(files, renames_in_shm=self._renames_in_shm)
            changed = bool(files)
            for target, content in outputs:
                if not target.regular_file:
                    changed |= target.write_stream(content, self._show)
        except CoorddError as error:
            if self._once:
                raise
            failed = True
            waits = ", and the command does not run until the write succeeds" if self._arguments else ""
            self._call.render.note(f"{error}; this will be tried again{waits}")
        self._core.files_written(self._subscriber.now(), changed=changed, failed=failed)

    def _show(self, content: bytes) -> None:
        if self._once:
            print_bytes(content)
        else:
            print_when_possible(content, self._call.render.note)

    def _run_command(self) -> None:
        error = (
            run_handler(self._arguments, timeout_s=self._timeout_s, meanwhile=self._step) if self._arguments else None
        )
        for target in self._targets:
            if error is None:
                target.done()
            elif target.marker_warning:
                self._call.render.note(target.marker_warning)
        self._core.command_ended(error, self._subscriber.now())

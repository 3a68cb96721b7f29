"""Runs `coordctl` in this process. While a command waits for a reply, the schedule runs."""

import contextlib
import functools
import importlib
import io
import json
import os
import shlex
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple
from unittest import mock

import typer

from coordd.client._sync.api import Requests
from coordd.client.aio import AsyncClient
from coordd.client.request_types import ClientRequest
from coordd_cli.core.parsing import typer_click
from coordd_cli.program import app
from tests.correctness.sim.agents.loop import VirtualLoop

OPERATOR_HOST = "203.0.113.1"


class Result(NamedTuple):
    code: int
    output: str
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.output)


class _Reply[T](Future[T]):
    """A future whose `result` runs the schedule, instead of waiting for another thread."""

    def __init__(self, loop: VirtualLoop, client: AsyncClient, request: ClientRequest[T]) -> None:
        super().__init__()
        self._loop, self._task = loop, loop.create_task(client.ask(request))

    def result(self, timeout: float | None = None) -> T:
        result: T = self._loop.run_until_complete(self._task)
        return result


class BlockingClient(Requests):
    """Replaces `Client`, which has the same core as `AsyncClient`, but runs it on a thread."""

    def __init__(self, loop: VirtualLoop, *arguments: Any, **options: Any) -> None:
        self._loop, self._client = loop, AsyncClient(*arguments, **options)
        self.timeout = self._client.timeout

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def start[T](self, ask: ClientRequest[T]) -> Future[T]:
        return _Reply(self._loop, self._client, ask)

    def ask[T](self, ask: ClientRequest[T]) -> T:
        return self.start(ask).result()

    def close(self) -> None:
        self._client.close()


@functools.cache
def command_tree() -> typer_click.Command:
    return typer.main.get_command(app)


def run_command(line: str, environ: Mapping[str, str], typed: str = "") -> Result:
    """Run a shell's line that begins with `coordctl`. `typed` is its standard input."""
    program, *arguments = shlex.split(line)
    assert program == "coordctl", line
    output, errors = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with (
        mock.patch.object(os, "environ", dict(environ)),
        mock.patch("sys.stdin", io.StringIO(typed)),
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(errors),
    ):
        code = command_tree().main(arguments, "coordctl", standalone_mode=False)
    return Result(code or 0, _text(output), _text(errors))


def _text(stream: io.TextIOWrapper[io.BytesIO]) -> str:
    return stream.buffer.getvalue().decode().strip()


def preload() -> None:
    """Import what the commands need, so that forked runs don't each pay for that."""
    for noun in ("operator", "acl", "backup"):
        run_command(f"coordctl {noun} --help", {})
    for module in ("coordd.backups.recovery", "coordd_cli.backups.files", "coordd.access.sealing"):
        importlib.import_module(module)

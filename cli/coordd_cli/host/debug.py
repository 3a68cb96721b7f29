"""`coordctl debug`: collect an archive for a bug report, with metrics and versions but no values or
tokens."""

import io
import json
import os
import platform
import shutil
import tarfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from coordd.errors import CoorddError
from coordd.messages.client import Info, InfoRequest, Servers, ServersRequest
from coordd_cli.core.call import Call, command
from coordd_cli.core.raft_log import read_log
from coordd_cli.core.render import as_object

_LOG_ENTRIES = 200


@command
def debug(
    call: Call,
    file: Annotated[Path | None, typer.Argument(help="The output file; coordd-debug-TIME.tar.gz by default.")] = None,
) -> None:
    """It contains server names and addresses, but no values of keys, tokens or settings. Review it before you send it."""
    path = file or Path(f"coordd-debug-{time.strftime('%Y%m%d-%H%M%S')}.tar.gz")
    parts = {
        "host.json": _host(),
        "agent.json": _or_reason(lambda: call.link.request(InfoRequest(), Info).figures),
        "servers.json": _or_reason(lambda: _servers(call)),
        "log.json": _or_reason(lambda: _log(call)),
    }
    try:
        with tarfile.open(path, "x:gz") as archive:
            for name, document in parts.items():
                content = json.dumps(document, indent=2, default=str).encode()
                entry = tarfile.TarInfo(name)
                entry.size, entry.mtime = len(content), int(time.time())
                archive.addfile(entry, io.BytesIO(content))
    except OSError as error:
        raise CoorddError(f"{path} can't be written: {error.strerror}") from error
    call.render.done(f"{path}: review it before you send it", file=path, parts=list(parts))


def _host() -> dict[str, Any]:
    import importlib.metadata

    packages = ("coordd", "msgspec", "pyzmq", "uvloop")
    return {
        "platform": platform.platform(),
        "python": platform.python_version(),
        "packages": {name: importlib.metadata.version(name) for name in packages},
        "processors": os.cpu_count(),
        "disk": shutil.disk_usage("/")._asdict(),
    }


def _servers(call: Call) -> list[dict[str, Any]]:
    servers = call.link.request(ServersRequest(), Servers).servers
    answers = call.link.ask_servers(servers)
    return [{**as_object(server), "info": as_object(answers.get(server.public_key))} for server in servers]


def _log(call: Call) -> list[dict[str, Any]]:
    """Return the last log entries without their texts, which name keys."""
    records = read_log(call.link, _LOG_ENTRIES)
    return [{"index": record.index, "term": record.term, "kind": record.kind} for record in records]


def _or_reason(ask: Callable[[], Any]) -> Any:
    """Return the reply, or the error instead, so that a failure does not prevent the report."""
    try:
        return ask()
    except CoorddError as error:
        return {"error": str(error)}

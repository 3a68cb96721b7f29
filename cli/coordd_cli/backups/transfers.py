"""Save and restore through a `Link`, with progress that is derived from the requests and replies."""

from pathlib import Path
from typing import IO, Any

from coordd.backups import with_groups
from coordd.client.request_types import ClientRequest
from coordd.messages.archive import FinishRestore, RestoreRows, StateChunk
from coordd.messages.client import Write
from coordd.messages.command import command_decoder
from coordd.messages.groups import GroupInfo
from coordd.types import Index
from coordd_cli import progress
from coordd_cli.backups.groups import connected
from coordd_cli.connect import Link


def save(link: Link, out: IO[bytes], directory: Path | None = None, *, stale: bool) -> with_groups.Saved:
    """Write a backup, as `with_groups.save` does."""
    received = 0

    def download(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        nonlocal received
        reply = ask(request, group)
        if isinstance(reply, StateChunk):
            received += len(reply.data)
            progress.update("downloading the state" if reply.data else "compressing", f"{received / 2**20:,.1f} MiB")
        return reply

    with progress.phase("opening a snapshot"), connected(link) as ask:
        return with_groups.save(download, out, directory, stale=stale, whole=True, for_rollback=True)


def restore(link: Link, backup: with_groups.Backup) -> tuple[Index, list[str]]:
    """Replace the state, as `with_groups.restore` does."""
    total = sum(archive.meta.size - archive.meta.others for archive in (backup.first, *backup.groups.values()))
    sent = 0

    def upload(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        nonlocal sent
        command = command_decoder.decode(request.body.command) if isinstance(request.body, Write) else None
        if isinstance(command, RestoreRows):
            progress.update("uploading the backup", f"{sent / 2**20:,.1f} of {total / 2**20:,.1f} MiB")
            sent += len(command.data)
        elif isinstance(command, FinishRestore):
            progress.update("switching to the restored state")
        return ask(request, group)

    with progress.phase("preparing the restore"), connected(link) as ask:
        return with_groups.restore(upload, backup)

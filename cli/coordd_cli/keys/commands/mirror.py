"""The `coordctl kv` commands for mirrors: prefixes that are replicated from another datacenter."""

import time
from collections.abc import Iterator
from typing import Annotated

import typer

from coordd.errors import ConflictError
from coordd.messages.command import Command, Done
from coordd.messages.mirror import (
    ConflictingKey,
    Conflicts,
    FollowKeys,
    ForgetAside,
    ListAside,
    ListCopies,
    MirrorInfo,
    Mirrors,
    PromoteKeys,
    UnfollowKeys,
)
from coordd.processes.advice import shell_command
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.documents import text_or_base64
from coordd_cli.core.render import shortened
from coordd_cli.keys import siblings
from coordd_cli.keys.commands.kv import app

_HEADING = "Experimental"

Copied = Annotated[str, typer.Argument(help="The key prefix.")]


@app.command("follow", rich_help_panel=_HEADING)
@command
def follow(
    call: Call,
    prefix: Copied,
    source: Annotated[str, typer.Option("--from", metavar="DATACENTER", help="The datacenter that owns the keys.")],
    delete_missing: Annotated[
        bool, typer.Option("--delete-missing", help="Delete local keys that the source lacks, however many there are.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Allow a PREFIX that is empty or only slashes.")] = False,
    with_siblings: siblings.WithSiblings = False,
) -> None:
    """Mirror a prefix from another datacenter, or resume a mirror that has stopped.

    The keys become read-only here. Keys that exist only here are saved as conflicts: see `kv conflicts`.
    """
    if not prefix.strip("/") and not yes:  # usually an unset shell variable
        scope = f"all keys that begin with {prefix}" if prefix else "ALL keys"
        raise UsageError(f"the prefix {prefix!r} would replace {scope}; give a longer prefix, or add --yes")
    if not with_siblings and not call.link.read(ListCopies(prefix), Mirrors, "default").copies:
        siblings.refuse(prefix, siblings.top_level(call.link, prefix))
    _done(call, FollowKeys(prefix, source, delete_missing))
    if not all(mirror.returns for mirror in call.link.read(ListCopies(prefix), Mirrors).copies):
        promote = shell_command("coordctl kv promote {}", prefix)
        call.render.note(
            f"{source} may not read {prefix} here, so it can't mirror it after `{promote}`. Grant access"
            f" in its policy: `coordctl acl policy list` shows datacenter-…"
        )
    call.render.done(
        f"{prefix} follows {source}: `coordctl kv mirrors` shows the progress", prefix=prefix, source=source
    )


@app.command("promote", rich_help_panel=_HEADING)
@command
def promote(
    call: Call,
    prefix: Copied,
    incomplete: Annotated[
        bool, typer.Option("--incomplete", help="Promote even if some keys are missing or stale here.")
    ] = False,
) -> None:
    """Promote a mirror, making its keys writable here, after the source datacenter was lost.

    When that datacenter returns, it mirrors this one. Its writes that never arrived here are saved there as
    conflicts.
    """
    _done(call, PromoteKeys(prefix, incomplete))
    call.render.done(f"{prefix} is now writable here", prefix=prefix)


@app.command("unfollow", rich_help_panel=_HEADING)
@command
def unfollow(
    call: Call,
    prefix: Copied,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Unfollow a promoted source. Unless it has unfollowed too, it replaces later writes here."
        ),
    ] = False,
) -> None:
    """Stop mirroring a prefix. Its keys are kept, and become writable here."""
    for mirror in () if force else call.link.read(ListCopies(prefix), Mirrors, "default").copies:
        if mirror.epoch and not mirror.in_charge:
            raise ConflictError(
                f"{mirror.datacenter} has taken over {prefix}, so it would make these keys a mirror again, and replace "
                f"writes to them: unfollow the prefix in {mirror.datacenter} first, and then here with --force"
            )
    while not call.link.write(UnfollowKeys(prefix), Done).ok:
        pass
    call.render.done(f"{prefix} is no longer mirrored", prefix=prefix)


@app.command("mirrors", rich_help_panel=_HEADING)
@command
def copies(call: Call) -> None:
    """List the prefixes that are mirrored from another datacenter, or were promoted here."""
    mirrors = call.link.read(ListCopies(), Mirrors).copies
    columns = ["prefix", "written in", "state", "behind", "last contact", "aside"]
    if call.render.json:
        call.render.rows([_document(mirror) for mirror in mirrors], columns)
    else:
        call.render.rows([_line(mirror) for mirror in mirrors], columns)


def _document(mirror: MirrorInfo) -> dict[str, object]:
    return {
        "prefix": mirror.prefix,
        "datacenter": mirror.datacenter,
        "in_charge": mirror.in_charge,
        "epoch": mirror.epoch,
        "revision": mirror.position.revision,
        "whole": mirror.whole,
        "stopped": mirror.stopped,
        "trouble": mirror.trouble,
        "behind_s": _age(mirror.current_at),
        "contact_s": _age(mirror.heard_at),
        "aside": mirror.aside,
    }


def _line(mirror: MirrorInfo) -> dict[str, object]:
    behind = "" if mirror.in_charge else _shown(mirror.current_at)
    written = "here" if mirror.in_charge else mirror.datacenter
    return dict(
        zip(
            ("prefix", "written in", "state", "behind", "last contact", "aside"),
            (mirror.prefix, written, mirror.state, behind, _shown(mirror.heard_at), mirror.aside),
            strict=True,
        )
    )


def _age(at: int) -> float | None:
    return round(max(0.0, time.time() - at / 1e9), 1) if at else None


def _shown(at: int) -> str:
    age = _age(at)
    return "never" if age is None else f"{age:.0f} s"


@app.command("conflicts", rich_help_panel=_HEADING)
@command
def aside(
    call: Call,
    prefix: Copied,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the conflicts permanently.")] = False,
    with_siblings: siblings.WithSiblings = False,
) -> None:
    """List conflicts: local writes that were replaced by the keys of the source datacenter."""
    if delete:
        if not with_siblings:
            siblings.refuse(prefix, (conflict.key for conflict in _conflicts(call, prefix)))
        while not call.link.write(ForgetAside(prefix), Done).ok:
            pass
        call.render.done(f"{prefix}: all conflicts are deleted", prefix=prefix)
        return
    rows = [
        {
            "key": conflict.key,
            **(
                text_or_base64("value", conflict.value or b"")
                if call.render.json
                else {"value": shortened(conflict.value or b"")}
            ),
            "deleted": conflict.value is None,
            "flags": conflict.flags,
            "index": conflict.modify_index,
        }
        for conflict in _conflicts(call, prefix)
    ]
    call.render.rows(rows, ["key", "value", "deleted", "index"])


def _conflicts(call: Call, prefix: str) -> Iterator[ConflictingKey]:
    page = call.link.read(ListAside(prefix), Conflicts)
    while page.more and page.keys:
        yield from page.keys
        page = call.link.read(ListAside(prefix, page.keys[-1].key), Conflicts)
    yield from page.keys


def _done(call: Call, wanted: Command) -> None:
    if not call.link.write(wanted, Done).ok:
        raise ConflictError("nothing was changed: try again")

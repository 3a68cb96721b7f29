"""`coordctl operator autopilot get-config` and `set-config`, with Consul's names for the options."""

from typing import Annotated, Any

import typer
from msgspec.structs import replace
from typer.core import TyperCommand

from coordd.errors import ConflictError
from coordd.messages.autopilot import AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.command import Done
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing import typer_click
from coordd_cli.core.parsing.values import milliseconds

_ATTEMPTS = 5
_BOOLEANS = {**dict.fromkeys(("true", "t", "1"), True), **dict.fromkeys(("false", "f", "0"), False)}
_BOOLEAN = "true|false"


class SetConfigCommand(TyperCommand):
    """Reads a boolean option without a value as true, as Consul's commands do."""

    def parse_args(self, ctx: typer_click.Context, args: list[str]) -> list[str]:
        names = {name.lstrip("-") for param in self.params if param.metavar == _BOOLEAN for name in param.opts}
        completed = [
            f"{word}=true" if word.startswith("-") and word.lstrip("-") in names and following.startswith("-") else word
            for word, following in zip(args, [*args[1:], "-"], strict=False)
        ]
        return super().parse_args(ctx, completed)


def _parse_boolean(text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise typer.BadParameter(f"invalid value {text!r}: expected true or false")
    return _BOOLEANS[text.lower()]


def _boolean(help: str) -> Any:
    return typer.Option(parser=_parse_boolean, metavar=_BOOLEAN, help=help)


def _parse_duration(text: str) -> int:
    """Require a unit, because `get-config` prints milliseconds, and other commands take a plain number for seconds."""
    if (value := milliseconds(text)) and not text.rstrip()[-1].isalpha():
        raise typer.BadParameter(f"{text!r} has no unit; expected for example 200ms or 10s")
    return value


def _duration(help: str) -> Any:
    return typer.Option(parser=_parse_duration, metavar="DURATION", help=help)


@command
def get_config(call: Call) -> None:
    """Show autopilot's settings."""
    info = call.link.read(GetAutopilot(), AutopilotInfo)
    call.render.record(
        {
            "cleanup_dead_servers": info.settings.cleanup_dead_servers,
            "last_contact_threshold_ms": info.settings.last_contact_ms,
            "max_trailing_logs": info.settings.max_trailing_logs,
            "min_quorum": info.settings.min_quorum,
            "server_stabilization_time_ms": info.settings.stabilization_ms,
            "disable_upgrade_migration": info.settings.disable_upgrade_migration,
            "admit": info.admit,
        }
    )


@command
def set_config(
    call: Call,
    cleanup_dead_servers: Annotated[object, _boolean("Remove dead servers automatically.")] = None,
    last_contact_threshold: Annotated[int | None, _duration("How long a healthy server may be silent.")] = None,
    max_trailing_logs: Annotated[
        int | None, typer.Option(min=0, help="How many entries a healthy server may lack.")
    ] = None,
    min_quorum: Annotated[int | None, typer.Option(min=0, help="With fewer voters, standbys are promoted.")] = None,
    server_stabilization_time: Annotated[
        int | None, _duration("How long a voter must be unresponsive, and a standby healthy, before they are swapped.")
    ] = None,
    disable_upgrade_migration: Annotated[
        object, _boolean("Don't replace a voter only because a standby supports a higher feature level.")
    ] = None,
    admit: Annotated[object, _boolean("Add every server that has the cluster's secret, without a command.")] = None,
) -> None:
    """Change the given settings of autopilot, and keep the others."""
    given: dict[str, Any] = {
        "cleanup_dead_servers": cleanup_dead_servers,
        "last_contact_ms": last_contact_threshold,
        "max_trailing_logs": max_trailing_logs,
        "min_quorum": min_quorum,
        "stabilization_ms": server_stabilization_time,
        "disable_upgrade_migration": disable_upgrade_migration,
    }
    changes = {name: value for name, value in given.items() if value is not None}
    if not changes and admit is None:
        raise UsageError("name at least one setting, as in --min-quorum 3; `get-config` shows the present values")
    for _ in range(_ATTEMPTS):
        info = call.link.read(GetAutopilot(), AutopilotInfo, consistency="default")
        wanted = SetAutopilot(
            replace(info.settings, **changes), info.modify_index, None if admit is None else bool(admit)
        )
        if (done := call.link.write(wanted, Done)).ok:
            call.render.done("autopilot's settings are updated", index=done.index)
            if admit and not info.admit:
                call.render.note("warning: anyone with the cluster's secret can now get a copy of all data")
            return
    raise ConflictError("another client keeps changing autopilot's settings, so nothing was changed: try again")

"""Refuse an empty string as the value of an argument or option.

An empty value usually comes from a shell variable that is not set. If it counted as omitted,
`services maintenance on "$ID"` would drain the whole host, and `event --node "$NODE"` would reach
all nodes. `ACCEPTED` lists the parameters for which an empty string is a right value.
"""

from collections.abc import Mapping
from typing import Any

from typer.core import TyperOption

from coordd_cli.core.parsing import typer_click

_FREE_TEXT = ("--description", "--note", "--purpose", "--reason")
"""Options that may be empty in every command, because their text is only shown to people."""

ACCEPTED: Mapping[str, tuple[str, ...]] = {
    # Data, and the arguments of another program.
    "kv put": ("VALUE",),
    "event": ("PAYLOAD",),
    "elect": ("--value", "ARGUMENTS"),
    "lock": ("ARGUMENTS",),
    "template": ("ARGUMENTS",),
    "services restart": ("--ignore", "ARGUMENTS"),
    # The empty prefix of a read.
    "kv list": ("PREFIX", "--separator"),
    "kv export": ("PREFIX",),
    "kv history": ("KEY",),
    "kv conflicts": ("PREFIX",),
    "lock list": ("PREFIX",),
    "lock graph": ("PREFIX",),
    "timeline": ("--lock", "--key"),
    "watch": ("NAME", "ARGUMENTS"),
    # The empty prefix of a write, where it is the only way to name the root of all keys.
    "kv delete": ("KEY",),
    "kv sync": ("PREFIX",),
    "kv follow": ("PREFIX",),
    "kv promote": ("PREFIX",),
    "kv unfollow": ("PREFIX",),
    "kv versions on": ("PREFIX",),
    "kv versions off": ("PREFIX",),
    "backup restore": ("--prefix",),
    "snapshot restore": ("--prefix",),
    # An update that removes a value, or restores its default.
    "acl token update": ("--role", "--service-identity", "--node-identity"),
    "acl sso setup": ("--name-claim", "--groups-claim", "--scope", "--ca-file"),
    # Optional labels and data of a registration, and fields whose help says what applies if they are empty.
    "services register": (
        *("--tag", "--region", "--zone", "--check-name", "--check-notes", "--body"),
        *("--id", "--check-id", "--tls-server-name", "--tls-ca-file"),
    ),
}
"""The arguments and options that may be empty, by command."""

_ADVICE = {
    "--datacenter": "For the local cluster, omit it; to override a setting, give the local cluster_name.",
    "RULES": "For a policy without rules, write {}.",
    "acl token update --policy": "To remove all policies, use --no-policies.",
    "datacenter invite --prefix": "To offer all keys, use --all-keys read.",
    "datacenter invite --write-prefix": "To offer all keys, use --all-keys write.",
    "datacenter join --prefix": "To offer all keys, use --all-keys read.",
    "datacenter join --write-prefix": "To offer all keys, use --all-keys write.",
    "dev --datacenter": "Give a value, or omit it.",
}


def refuse_empty_value(parameter: typer_click.Parameter) -> None:
    """Make a parameter fail for an empty value before it is converted: as a path, "" would become "."."""
    handle = parameter.handle_parse_result
    label = parameter.opts[0] if isinstance(parameter, TyperOption) else parameter.name.upper()

    def checked(ctx: typer_click.Context, opts: Mapping[str, Any], args: list[str]) -> tuple[Any, list[str]]:
        value = opts.get(parameter.name)
        if "" in (value if isinstance(value, list | tuple) else [value]) and not ctx.resilient_parsing:
            command = _command_name(ctx)
            if not _is_accepted(command, label, opts):
                usual = "Give a value." if parameter.required else "Give a value, or omit it."
                advice = _ADVICE.get(f"{command} {label}") or _ADVICE.get(label, usual)
                ctx.fail(f"{label} is empty: is a variable not set? {advice}")
        return handle(ctx, opts, args)

    parameter.handle_parse_result = checked  # type: ignore[method-assign]


def _is_accepted(command: str, label: str, opts: Mapping[str, Any]) -> bool:
    if command == "kv conflicts" and opts.get("delete") is True:  # which is no read
        return False
    return label in _FREE_TEXT or label in ACCEPTED.get(command, ())


def _command_name(ctx: typer_click.Context) -> str:
    """Return the full name of a command, such as "kv conflicts"."""
    if ctx.parent is None:
        return ""
    name = ctx.info_name if ctx.command.name == "run" else ctx.command.name  # `lock` hides its verb
    return f"{_command_name(ctx.parent)} {name}".lstrip()

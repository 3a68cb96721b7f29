"""Translate a watch in Consul's configuration to a `coordctl watch` command, and list what the
command does differently. Pure."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from coordd.processes.advice import arguments_of, shell_command
from coordd_cli.watching.go.key_paths import clean_key

_KINDS = {
    "key": ("kv", "key", ""),
    "keyprefix": ("kv", "prefix", "*"),
    "service": ("service", "service", ""),
    "services": ("service", "", ""),
    "nodes": ("node", "", ""),
    "checks": ("check", "service", ""),
}
"""For each type of watch: coordctl's kind, the field with the name, and a suffix for the name."""
_URL = "coordctl calls no URL; use a command such as `curl --data-binary @- URL`"
_ADVICE = {
    "tag": "the command gets the instances with any tag, and must filter them",
    "passingonly": "the command also gets unhealthy instances, and must filter them",
    "state": "the command runs for checks in any state, and must filter them",
    "filter": "the command gets all entries, and must filter them",
    "datacenter": "add --datacenter NAME",
    "token": "save it in a file, and add --token-file FILE",
    "handler": "the command is that of `args`",
    "handler_type": _URL,
    "http_handler_config": _URL,
}
OTHER_INPUT = (
    "the command reads coordctl's JSON (docs/watches.md), not Consul's; to keep the handler and all fields, run"
    " `consul watch` against the agent"
)


class Watch(NamedTuple):
    replacement: str
    """The command to run, or the reason why there is none."""
    has_command: bool = False
    dropped: tuple[tuple[str, str], ...] = ()
    """The fields that the command ignores, each with advice. Never a value, which may be a secret."""


def translate_watch(watch: Any) -> Watch:
    if not isinstance(watch, Mapping):
        return Watch("it is not a valid watch")
    if (kind := str(watch.get("type"))) not in _KINDS:
        return Watch(f"watches of type {kind} are not supported; use blocking queries (`index` and `wait`)")
    here, name, suffix = _KINDS[kind]
    subject = str(watch.get(name) or "")
    named = [(clean_key(subject) if here == "kv" else subject) + suffix] if subject else []
    handler = watch.get("args") or arguments_of(str(watch.get("handler") or "COMMAND"))
    command = shell_command("coordctl watch {} {} -- {}", here, named, list(handler))
    used = {"type", name, "args" if watch.get("args") else "handler"}
    if watch.get("handler_type") == "script":
        used.add("handler_type")
    dropped = tuple(
        (field, _ADVICE.get(field, "`coordctl watch` has no such option"))
        for field, value in watch.items()
        if value and field not in used
    )
    if kind == "key" and subject.endswith(("/", "*")):
        dropped += (("key", "a name that ends with / or * is a prefix, so the command must filter the keys by `id`"),)
    return Watch(f"a separate systemd unit with a shell script that runs: {command}", True, dropped)

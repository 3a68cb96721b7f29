"""Translates Registrator's labels, such as SERVICE_NAME, SERVICE_9090_NAME and SERVICE_CHECK_HTTP,
to coordd's.

As in Registrator, unknown labels become metadata. If several check kinds are set, the first in
`_KINDS` wins. A script is a shell command in which `$SERVICE_IP` and `$SERVICE_PORT` are
substituted.
"""

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping

PREFIX = "SERVICE_"
_LABEL = re.compile(r"SERVICE_(?:(\d{1,5})_)?(.+)")
_FIELDS = ("id", "name", "tags", "port", "ignore")
_CHECK = "registrator_check."
"""Temporary prefix of check settings, until `with_check` translates them."""
_KINDS = ("http", "https", "cmd", "script", "ttl", "tcp", "grpc")
_KIND_NAMES = frozenset(_CHECK + kind for kind in _KINDS)
_RENAMED = {
    "http_method": "method",
    "https_method": "method",
    "initial_status": "status",
    "deregister_after": "deregister_critical_service_after",
    "grpc_use_tls": "tls",
}
_FLAGS = ("tls", "tls_skip_verify")


def from_environment(variables: Iterable[str]) -> dict[str, str]:
    """Return the variables, given as NAME=VALUE, that Registrator reads as labels."""
    pairs = (variable.partition("=") for variable in variables)
    return {name: text for name, _, text in pairs if text and _LABEL.fullmatch(name)}


def is_name(label: str) -> bool:
    """Return whether the label names a service."""
    return (parts := _LABEL.fullmatch(label)) is not None and parts[2].lower() == "name"


def read(labels: Mapping[str, str]) -> Iterator[tuple[int, str, str]]:
    """Yield each label's port (0 for all ports), coordd name and value."""
    for label, text in labels.items():
        if (parts := _LABEL.fullmatch(label)) is None:
            continue
        name = parts[2].lower()
        if name.startswith("check_"):
            name = _CHECK + name.removeprefix("check_")
        elif name not in _FIELDS:
            name = f"meta.{name}"
        yield int(parts[1] or 0), name, text


def empty_check_label(labels: Mapping[str, str], port: int) -> str:
    """Return a label that selects a kind of check for this port if all such labels are empty, or ""."""
    selecting = {
        label: text
        for label, text in labels.items()
        for number, name, _ in read({label: text})
        if number in (0, port) and name in _KIND_NAMES
    }
    return "" if any(selecting.values()) else next(iter(selecting), "")


def with_check(labels: Mapping[str, str], container: str, host: str, port: int) -> dict[str, str]:
    """Translate the Registrator check in a service's labels. A check defined by coordd labels takes
    precedence."""
    settings = {name.removeprefix(_CHECK): text for name, text in labels.items() if name.startswith(_CHECK) and text}
    others = {name: text for name, text in labels.items() if not name.startswith(_CHECK)}
    kind = next((candidate for candidate in _KINDS if candidate in settings), "")
    unknown = settings.keys() - {*_KINDS, *_RENAMED, "interval", "timeout", *_FLAGS}
    if any(name.startswith("check.") for name in others) or not (kind or unknown):
        return others
    check = {_RENAMED.get(name, name): text for name, text in settings.items() if name not in _KINDS}
    check |= {name: "true" for name in _FLAGS if name in check}
    match kind:
        case "https":
            at = f"[{host}]" if ":" in host else host
            check["http"] = f"https://{at}:{port}{settings[kind]}"
        case "cmd":
            check["script"] = shlex.join(["docker", "exec", container, "sh", "-c", settings[kind]])
        case "script":
            line = settings[kind].replace("$SERVICE_IP", host).replace("$SERVICE_PORT", str(port))
            check["script"] = shlex.join(["sh", "-c", line])
        case "tcp" | "grpc":
            check[kind] = "true"
        case "http" | "ttl":
            check[kind] = settings[kind]
    return others | {f"check.{name}": text for name, text in check.items()}

"""The functions that templates of consul-template can call, and those of Go's templates.

`_REFUSED` lists functions of consul-template that are missing here, and what to use in their place.
"""

import base64
import hashlib
import hmac
import html
import operator
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote_plus

from coordd_cli.watching.go.addresses import fill_in, interfaces
from coordd_cli.watching.go.cluster_functions import Ask, cluster_functions
from coordd_cli.watching.go.go_template import TemplateError
from coordd_cli.watching.go.go_toml import to_toml
from coordd_cli.watching.go.go_values import (
    GoStruct,
    JsonNumber,
    Strings,
    format_values,
    from_json,
    go_time,
    printed,
    shown,
    sorted_by_key,
    to_bytes,
    to_json,
    to_text,
    translated,
)
from coordd_cli.watching.go.go_yaml import to_yaml
from coordd_cli.watching.go.sprig_functions import SPRIG, merged, pattern
from coordd_cli.watching.template_errors import UnsetVariableError


def functions(
    ask: Ask, about_agent: Callable[[str], str], read: Callable[[str], bytes]
) -> Mapping[str, Callable[..., Any]]:
    """Return all functions by name. `read` returns the content of a file."""
    scratch = _scratch()
    files = {"file": lambda path: to_text(read(path)) if path else ""}
    return _Functions({**_PLAIN, **SPRIG, **cluster_functions(ask, about_agent), **files, "scratch": lambda: scratch})


class _Functions(dict[str, Callable[..., Any]]):
    def __missing__(self, name: str) -> Callable[..., Any]:
        """Raise LookupError, which says why there is no such function."""
        raise LookupError(f"there is no function {name} here: {_why_missing(name)}")


def require_known(used: Mapping[str, int]) -> None:
    """Raise TemplateError if a template uses a function that consul-template does not have either.
    `used` holds the line of each function's first use."""
    known = {"and", "or", "executeTemplate", *functions(lambda query: None, str, str.encode)}
    for name, line in used.items():
        if name not in known and _why_missing(name) is None:
            raise TemplateError(f"line {line}: there is no function {name}")


def _why_missing(name: str) -> str | None:
    return next((reason for names, reason in _REFUSED.items() if re.fullmatch(names, name)), None)


_REFUSED: Mapping[str, str] = {
    "secrets?|pki(Cert|Sign)": "Vault is not supported: have the secret written to a file, and read it by `file`",
    "connect|ca(Leaf|Roots)": "there is no service mesh",
    "nomad.*": "Nomad is not supported",
    "partitions|peerings|exportedServices": "there are no partitions and no peering",
    "parseYAML": "YAML parsing is not supported: use parseJSON",
    "plugin": "programs are not run: have one write a file, and read that by `file`",
    "writeToFile": "each file has a template of its own: --also IN:OUT",
    "spew_.*": "use toJSONPretty",
    "sprig_(rand.*|shuffle|uuidv4|gen.*|build.*|bcrypt|htpasswd|encryptAES|now|ago)": "its result differs each time, "
    "so the file would never stay as it is",
    "sprig_.*[dD]ate.*|sprig_duration.*|sprig_unixEpoch": "use timestamp",
    "sprig_.*": "this Sprig function is not supported",
}
"""By a pattern of names: why there are no such functions, and what to use in their place."""


# --- groups ---------------------------------------------------------------------------------------------------------------


def _by_key(pairs: Iterable[Mapping[str, Any]]) -> dict[str, dict[str, GoStruct]]:
    """Group keys by the first part of their names."""
    groups: dict[str, dict[str, GoStruct]] = {}
    for pair in pairs:
        first, slash, rest = pair["Key"].partition("/")
        if slash:
            groups.setdefault(first, {})[rest] = GoStruct(pair, Key=rest)
    return groups


def _by_meta(names: str, services: Iterable[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Group services by the values of some metadata. `names` is such as `version,shard|int`."""
    groups: dict[str, list[Any]] = {}
    for service in services:
        parts = []
        for name, _, kind in (entry.partition("|") for entry in names.split(",")):
            value = service["ServiceMeta"].get(name, "")
            parts.append(f"{int(value or 0):05}" if kind == "int" else value or f"_no_{name}_")
        groups.setdefault("_".join(re.sub(r"[^a-zA-Z0-9_-]", "_", part) for part in parts), []).append(service)
    return groups


def _by_tag(services: Iterable[Mapping[str, Any]]) -> dict[str, list[Any]]:
    return _grouped((tag, service) for service in services or () for tag in service["Tags"])


def _by_port(services: Iterable[Mapping[str, Any]]) -> dict[int, list[Any]]:
    return _grouped((service["Port"], service) for service in services or ())


def _grouped[K](pairs: Iterable[tuple[K, Any]]) -> dict[K, list[Any]]:
    groups: dict[K, list[Any]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def _exploded(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Turn keys such as `a/b` into nested maps."""
    tree: dict[str, Any] = {}
    for key, value in pairs:
        *directories, name = key.split("/")
        inner = tree
        for directory in directories:
            inner = inner.setdefault(directory, {})
            if not isinstance(inner, dict):
                raise ValueError(f"{key} can't be below {directory}, which has a value")
        if name:
            inner[name] = value
    return tree


def _scratch() -> GoStruct:
    """Return the functions with which a template stores values under names while it is rendered."""
    kept: dict[str, Any] = {}

    def put(name: str, value: Any, *, anew: bool = True) -> str:
        if anew or name not in kept:
            kept[name] = value
        return ""

    def put_into_map(name: str, key: str, value: Any, *, anew: bool = True) -> str:
        values = kept.setdefault(name, {})
        if not isinstance(values, dict):
            raise ValueError(f"{name} is not a map")
        if anew or key not in values:
            values[key] = value
        return ""

    return GoStruct(
        Key=lambda name: name in kept,
        Get=kept.get,
        Set=put,
        SetX=partial(put, anew=False),
        MapSet=put_into_map,
        MapSetX=partial(put_into_map, anew=False),
        MapValues=lambda name: [value for _, value in sorted_by_key((kept.get(name) or {}).items())],
    )


# --- those of Go -----------------------------------------------------------------------------------------------------------


def _kind(value: Any) -> type | None:
    """Return the type by which a value is compared. Unlike in Go, whole numbers can be compared
    with others, because JSON has only one kind of number."""
    for kind in (bool, int, float, str):
        if isinstance(value, kind):
            return int if kind is float else kind
    if value is None:
        return None
    raise TypeError(f"{shown(value)[:40]} can't be compared")


def _equal(first: Any, *others: Any) -> bool:
    for other in others:
        if None not in (first, other) and _kind(first) is not _kind(other):
            raise TypeError(f"{shown(first)[:40]} and {shown(other)[:40]} have different types, and can't be compared")
        if first == other:
            return True
    return False


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        if isinstance(value, Mapping):
            value = value.get(key, "" if isinstance(value, Strings) else None)
        elif not 0 <= key < len(value):
            raise IndexError(f"there is no item {key}: there are {len(value)}")
        else:
            value = to_bytes(value)[key] if isinstance(value, str) else value[key]
    return value


def _slice(value: Any, begin: int = 0, end: int | None = None) -> Any:
    content = to_bytes(value) if isinstance(value, str) else value
    if not 0 <= begin <= (len(content) if end is None else end) <= len(content):
        raise IndexError(f"there is no part from {begin} to {end}: there are {len(content)} items")
    return to_text(content[begin:end]) if isinstance(value, str) else content[begin:end]


def _length(value: Any) -> int:
    return len(to_bytes(value)) if isinstance(value, str) else len(value or ())  # what a map lacks is empty


def _script(*values: Any) -> str:
    def escaped(sign: str) -> str:
        if sign in "\\'\"":
            return "\\" + sign
        return sign if sign.isprintable() and sign not in "<>&=" else f"\\u{ord(sign):04X}"

    return translated(printed(*values), escaped)


# --- numbers and texts ----------------------------------------------------------------------------------------------------


def _reckon(work: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Make a function that calculates with two numbers. The value from a pipe comes last, but is
    the first operand: `5 | subtract 2` is 3."""

    def result(by: Any, value: Any) -> Any:
        if _kind(by) is not int or _kind(value) is not int:
            raise TypeError(f"{shown(value)[:40]} or {shown(by)[:40]} is not a number")
        number = work(value, by)
        is_json = isinstance(value, JsonNumber) or isinstance(by, JsonNumber)
        return JsonNumber(number) if is_json and number == int(number) else number

    return result


def _divide(value: Any, by: Any) -> Any:
    if not by:
        raise ZeroDivisionError("division by zero")
    if any(isinstance(operand, JsonNumber | float) for operand in (value, by)):
        return value / by
    return abs(value) // abs(by) * (1 if (value < 0) == (by < 0) else -1)


def _number(kind: Callable[[str], Any], form: str) -> Callable[[str], Any]:
    def read(text: str) -> Any:
        if text and not re.fullmatch(form, text, re.IGNORECASE):
            raise ValueError(f"{text!r} is not a valid number of this type")
        return kind(text or "0")

    return read


_TRUTHS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("", "0", "f", "F", "false", "FALSE", "False"), False),
}


def _truth(text: str) -> bool:
    if text not in _TRUTHS:
        raise ValueError(f"{text!r} is neither true nor false")
    return _TRUTHS[text]


def _is_in(having: Any, item: Any) -> bool:
    if isinstance(having, str):
        return isinstance(item, str) and item in having
    return isinstance(having, list | tuple | range) and item in having


def _contains_each(
    combine: Callable[[Iterable[bool]], bool], wanted: Iterable[Any], having: Any, *, without: bool = False
) -> bool:
    return combine(_is_in(having, item) != without for item in wanted)


def _loop(first: int | str, *last: int | str) -> range:
    return range(*(int(bound) for bound in (first, *last)))


def _split(between: str, text: str) -> list[str]:
    text = text.strip()
    return text.split(between) if between and text else list(text)


def _split_to_map(between: str, inside: str, text: str) -> Strings:
    pairs = (entry.partition(inside) for entry in _split(between, text))
    return Strings({key: value for key, sign, value in pairs if sign})


def _title(text: str) -> str:
    """Begin each word with a capital letter. An apostrophe, a dot or a colon inside a word does not
    begin a new one."""
    return re.sub(r"(?<!\w)(?<!\w['.:\u2019])([\d_]*[^\W\d_])", lambda match: match[0].upper(), text)


def _indent(by: int, text: str) -> str:
    if by < 0:
        raise ValueError("the indent must not be negative")
    return re.sub("^(?=.)", " " * by, text, flags=re.MULTILINE)


def _decoded(text: str, signs: bytes = b"+/") -> str:
    return to_text(base64.b64decode(re.sub(r"[\r\n]", "", text), signs, validate=True))


def _timestamp(form: str = "") -> str:
    if form == "unix":
        return str(int(time.time()))
    return go_time(form or "2006-01-02T15:04:05Z07:00", datetime.now(UTC))


def _must_env(name: str) -> str:
    if not os.environ.get(name):
        raise UnsetVariableError(f"the environment variable {name} is empty or not set")
    return os.environ[name]


def _digest(name: str) -> Callable[[str], str]:
    return lambda text: hashlib.new(name, to_bytes(text), usedforsecurity=False).hexdigest()


_PLAIN: Mapping[str, Callable[..., Any]] = {
    # of Go
    "eq": _equal,
    "ne": lambda first, second: not _equal(first, second),
    "lt": operator.lt,
    "le": operator.le,
    "gt": operator.gt,
    "ge": operator.ge,
    "not": operator.not_,
    "call": lambda function, *values: function(*values),
    "len": _length,
    "index": _index,
    "slice": _slice,
    "print": printed,
    "println": lambda *values: " ".join(map(shown, values)) + "\n",
    "printf": format_values,
    "html": lambda *values: html.escape(printed(*values)).replace("&quot;", "&#34;").replace("&#x27;", "&#39;"),
    "js": _script,
    "urlquery": lambda *values: quote_plus(to_bytes(printed(*values))),
    # of the host
    "env": lambda name: os.environ.get(name, ""),
    "envOrDefault": lambda name, default: os.environ.get(name, default),
    "mustEnv": _must_env,
    "sockaddr": lambda *words: fill_in(f"{{{{ {' '.join(words)} }}}}", list(interfaces())),
    "timestamp": _timestamp,
    # lists and maps
    "byKey": _by_key,
    "byMeta": _by_meta,
    "byPort": _by_port,
    "byTag": _by_tag,
    "explode": lambda pairs: _exploded((pair["Key"], pair["Value"]) for pair in pairs),
    "explodeMap": lambda values: _exploded(sorted_by_key(values.items())),
    "mergeMap": merged,
    "mergeMapWithOverride": partial(merged, override=True),
    "contains": lambda item, having: _is_in(having, item),
    "in": _is_in,
    "containsAll": partial(_contains_each, all),
    "containsAny": partial(_contains_each, any),
    "containsNone": partial(_contains_each, all, without=True),
    "containsNotAll": partial(_contains_each, any, without=True),
    "loop": _loop,
    "join": lambda between, texts: between.join(map(shown, texts)),
    "split": _split,
    "splitToMap": _split_to_map,
    # strings
    "toLower": str.lower,
    "toUpper": str.upper,
    "toTitle": _title,
    "trimSpace": str.strip,
    "trim": lambda signs, text: text.strip(signs),
    "trimPrefix": lambda start, text: text.removeprefix(start),
    "trimSuffix": lambda end, text: text.removesuffix(end),
    "replaceAll": lambda old, new, text: text.replace(old, new),
    "regexReplaceAll": lambda regex, new, text: pattern(regex).replace(new, text),
    "regexMatch": lambda regex, text: pattern(regex).matches(text),
    "indent": _indent,
    "base64Encode": lambda text: base64.b64encode(to_bytes(text)).decode(),
    "base64Decode": _decoded,
    "base64URLEncode": lambda text: base64.urlsafe_b64encode(to_bytes(text)).decode(),
    "base64URLDecode": partial(_decoded, signs=b"-_"),
    "md5sum": _digest("md5"),
    "sha256Hex": _digest("sha256"),
    "hmacSHA256Hex": lambda text, key: hmac.new(to_bytes(key), to_bytes(text), "sha256").hexdigest(),
    # values
    "parseJSON": lambda text: from_json(text) if text else {},
    "parseInt": _number(int, "[+-]?[0-9]+"),
    "parseUint": _number(int, "[0-9]+"),
    "parseFloat": _number(float, r"[+-]?([0-9]++\.?[0-9]*|\.[0-9]+)(e[+-]?[0-9]+)?|[+-]?inf(inity)?|nan"),
    "parseBool": _truth,
    "toJSON": to_json,
    "toJSONPretty": partial(to_json, pretty=True),
    "toUnescapedJSON": partial(to_json, in_pages=False),
    "toUnescapedJSONPretty": partial(to_json, pretty=True, in_pages=False),
    "toTOML": to_toml,
    "toYAML": to_yaml,
    "add": _reckon(operator.add),
    "subtract": _reckon(operator.sub),
    "multiply": _reckon(operator.mul),
    "divide": _reckon(_divide),
    "modulo": _reckon(lambda value, by: value - by * _divide(int(value), int(by))),
    "minimum": _reckon(min),
    "maximum": _reckon(max),
}

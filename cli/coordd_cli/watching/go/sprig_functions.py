"""The functions of Sprig, which consul-template offers as `sprig_NAME`. Pure.

The value to work on is the last argument, so that it can come out of a pipe.
"""

import base64
import hashlib
import math
import operator
import os
import posixpath
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from functools import partial, reduce
from itertools import chain
from typing import Any

from coordd import limits
from coordd.expressions.patterns import compile_pattern
from coordd.limits.nesting import LimitError, check_number
from coordd_cli.watching.go.go_values import from_json, quoted, shown, sorted_by_key, to_bytes, to_json, to_text

pattern = partial(compile_pattern, max_seconds=2.0)
"""Compiles a regular expression, which may take long: users write templates for themselves. Raises:
InvalidError."""


def _strings(value: Any) -> list[str]:
    if isinstance(value, list | tuple | range):
        return [shown(item) for item in value if item is not None]
    return [] if value is None else [shown(value)]


def _whole(value: Any) -> int:
    """Convert a value to an integer, or to 0 if that fails."""
    with suppress(ValueError, OverflowError):
        if isinstance(value, str):
            return (
                int(value.strip(), 0)
                if len(value) <= limits.NUMBER.size and re.fullmatch("[+-]?(0[xXbBoO])?[0-9a-fA-F]+", value)
                else 0
            )
        return int(value or 0)
    return 0


def _reckoned(work: Callable[[Decimal, Decimal], Decimal], *values: Any) -> float:
    """Calculate in decimal arithmetic, so that 0.1 + 0.2 is 0.3."""
    return float(reduce(work, (Decimal(shown(value)) for value in values)))


def _float(value: Any) -> float:
    with suppress(ValueError, OverflowError):
        return float(value or 0)
    return 0.0


def _product(value: int, by: int) -> int:
    check_number(product := value * by)
    return product


def _quotient(value: int, by: int) -> int:
    """Divide and round towards zero, as Go does."""
    return abs(value) // abs(by) * (1 if (value < 0) == (by < 0) else -1)


def _numbers(start: int, stop: int, step: int) -> range:
    return range(start, stop, step) if step else range(0)


def _part(first: int, end: int, text: str) -> str:
    content = to_bytes(text)
    return to_text(content[:end] if first < 0 else content[first:] if end < 0 else content[first:end])


def _shortened(length: int, text: str) -> str:
    content = to_bytes(text)
    return to_text(
        content[length:] if length < 0 and len(content) + length > 0 else content[: length if length >= 0 else None]
    )


def _split(between: str, text: str, maximum: int = -1) -> dict[str, str]:
    parts = [] if not maximum else text.split(between, max(maximum, 0) - 1) if between else list(text)
    return {f"_{number}": part for number, part in enumerate(parts)}


def _dict(*pairs: Any) -> dict[str, Any]:
    values = (*pairs[1::2], "") if len(pairs) % 2 else pairs[1::2]
    return dict(zip(map(shown, pairs[::2]), values, strict=True))


def _set(values: dict[str, Any], key: str, value: Any) -> dict[str, Any]:
    values[key] = value
    return values


def _unset(values: dict[str, Any], key: str) -> dict[str, Any]:
    values.pop(key, None)
    return values


def merged(into: dict[str, Any], other: Mapping[str, Any], *, override: bool = False) -> dict[str, Any]:
    """Merge missing entries into `into`, recursively. With `override`, also replace existing
    values."""
    for key, value in other.items():
        own = into.get(key)
        if isinstance(own, dict) and isinstance(value, Mapping):
            merged(own, value, override=override)
        elif (override and not (own and isinstance(value, Mapping))) or (not own and value is not None):
            into[key] = value
    return into


def _merged(override: bool) -> Callable[..., dict[str, Any]]:
    def merge(into: dict[str, Any], *others: Mapping[str, Any]) -> dict[str, Any]:
        for other in others:
            merged(into, other, override=override)
        return into

    return merge


def _distinct(values: Iterable[Any]) -> list[Any]:
    with suppress(TypeError):  # lists and maps have no hash
        return list(dict.fromkeys(values))
    unique: list[Any] = []
    for value in values:
        if value not in unique:
            unique.append(value)
    return unique


def _dig(*words: Any) -> Any:
    *keys, default, current = words
    for key in keys:
        if key not in current:
            return default
        current = current[key]
    return current


def _fail(message: str) -> str:
    """Raise ValueError with this message, by which a template refuses its data."""
    raise ValueError(message)


def _read_json(text: str) -> Any:
    try:
        return from_json(text)
    except LimitError:
        raise
    except ValueError:
        return None


def _each(combine: Callable[[Iterable[Any]], bool]) -> Callable[..., bool]:
    return lambda *values: combine(values)


def _chunks(size: int, values: Sequence[Any]) -> list[Sequence[Any]]:
    return [values[at : at + size] for at in range(0, len(values), size)]


def _directory(path: str) -> str:
    return _clean(path[: path.rfind("/") + 1])


def _clean(path: str) -> str:
    normalized = posixpath.normpath(path)
    return normalized[1:] if normalized.startswith("//") else normalized


def _file_name(path: str) -> str:
    return posixpath.basename(path.rstrip("/")) or ("/" if path else ".")


def _ending(path: str) -> str:
    name = path.rpartition("/")[2]
    return name[name.rfind(".") :] if "." in name else ""


def _round(value: Any, digits: int, up_from: float = 0.5) -> float:
    """Round up if the fraction is at least `up_from`, else down. As in Sprig, -2.3 becomes -3."""
    if abs(digits) > limits.NUMBER.size:
        raise LimitError(limits.NUMBER.too_large)
    scaled = _float(value) * 10**digits
    rest = math.modf(scaled)[0]
    return float((math.ceil(scaled) if rest >= up_from else math.floor(scaled)) / 10**digits)


_FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    # strings
    "trim": str.strip,
    "trimAll": lambda signs, text: text.strip(signs),
    "trimall": lambda signs, text: text.strip(signs),
    "trimPrefix": lambda start, text: text.removeprefix(start),
    "trimSuffix": lambda end, text: text.removesuffix(end),
    "upper": str.upper,
    "lower": str.lower,
    "title": lambda text: re.sub(r"(?<!\w)\w", lambda match: match[0].upper(), text),
    "untitle": lambda text: re.sub(r"(?<!\S)\w", lambda match: match[0].lower(), text),
    "swapcase": str.swapcase,
    "repeat": lambda times, text: text * times,
    "substr": _part,
    "trunc": _shortened,
    "nospace": lambda text: re.sub(r"[\t-\r \x85\xa0]", "", text),
    "contains": lambda part, text: part in text,
    "hasPrefix": lambda start, text: text.startswith(start),
    "hasSuffix": lambda end, text: text.endswith(end),
    "quote": lambda *values: " ".join(quoted(shown(value)) for value in values if value is not None),
    "squote": lambda *values: " ".join(f"'{shown(value)}'" for value in values if value is not None),
    "cat": lambda *values: " ".join(shown(value) for value in values if value is not None),
    "indent": lambda by, text: " " * by + text.replace("\n", "\n" + " " * by),
    "nindent": lambda by, text: "\n" + " " * by + text.replace("\n", "\n" + " " * by),
    "replace": lambda old, new, text: text.replace(old, new),
    "plural": lambda singular, many, count: singular if count == 1 else many,
    "toString": shown,
    "toStrings": _strings,
    "join": lambda between, values: between.join(_strings(values)),
    "split": lambda between, text: _split(between, text),
    "splitn": lambda between, most, text: _split(between, text, most),
    "splitList": lambda between, text: text.split(between) if between else list(text),
    "sortAlpha": lambda values: sorted(_strings(values), key=to_bytes),
    "b64enc": lambda text: base64.b64encode(to_bytes(text)).decode(),
    "b64dec": lambda text: to_text(base64.b64decode(text, validate=True)),
    "b32enc": lambda text: base64.b32encode(to_bytes(text)).decode(),
    "b32dec": lambda text: to_text(base64.b32decode(text)),
    "sha1sum": lambda text: hashlib.sha1(to_bytes(text), usedforsecurity=False).hexdigest(),
    "sha256sum": lambda text: hashlib.sha256(to_bytes(text)).hexdigest(),
    "adler32sum": lambda text: str(zlib.adler32(to_bytes(text))),
    # regular expressions
    "regexMatch": lambda regex, text: pattern(regex).matches(text),
    "regexFind": lambda regex, text: (*pattern(regex).groups(text), "")[0],
    "regexFindAll": lambda regex, text, most: pattern(regex).find_all(text)[: most if most >= 0 else None],
    "regexReplaceAll": lambda regex, text, new: pattern(regex).replace(new, text),
    "regexReplaceAllLiteral": lambda regex, text, new: pattern(regex).replace(new.replace("$", "$$"), text),
    "regexQuoteMeta": lambda text: re.sub(r"([\\.+*?()|\[\]{}^$])", r"\\\1", text),
    # numbers
    "atoi": lambda text: int(text) if re.fullmatch("[+-]?[0-9]+", text) else 0,
    "int": _whole,
    "int64": _whole,
    "float64": _float,
    "toDecimal": lambda value: int(shown(value), 8),
    "add": lambda *values: sum(map(_whole, values)),
    "add1": lambda value: _whole(value) + 1,
    "sub": lambda value, by: _whole(value) - _whole(by),
    "mul": lambda *values: reduce(_product, map(_whole, values), 1),
    "div": lambda value, by: _quotient(_whole(value), _whole(by)),
    "mod": lambda value, by: _whole(value) - _whole(by) * _quotient(_whole(value), _whole(by)),
    "addf": lambda *values: _reckoned(operator.add, 0, *values),
    "add1f": lambda value: _reckoned(operator.add, value, 1),
    "subf": lambda *values: _reckoned(operator.sub, *values),
    "mulf": lambda *values: _reckoned(operator.mul, *values),
    "divf": lambda *values: _reckoned(operator.truediv, *values),
    "max": lambda *values: max(map(_whole, values)),
    "biggest": lambda *values: max(map(_whole, values)),
    "min": lambda *values: min(map(_whole, values)),
    "maxf": lambda *values: max(map(_float, values)),
    "minf": lambda *values: min(map(_float, values)),
    "ceil": lambda value: math.copysign(math.ceil(_float(value)), _float(value)),
    "floor": lambda value: float(math.floor(_float(value))),
    "round": _round,
    "until": lambda end: _numbers(0, end, -1 if end < 0 else 1),
    "untilStep": _numbers,
    # choices
    "default": lambda default, value=None: value or default,
    "empty": lambda value: not value,
    "coalesce": lambda *values: next((value for value in values if value), None),
    "all": _each(all),
    "any": _each(any),
    "ternary": lambda yes, no, judged: yes if judged else no,
    "fail": _fail,
    # lists
    "list": lambda *values: list(values),
    "tuple": lambda *values: list(values),
    "first": lambda values: next(iter(values), None),
    "last": lambda values: next(reversed(values), None),
    "rest": lambda values: list(values[1:]),
    "initial": lambda values: list(values[:-1]),
    "append": lambda values, value: [*values, value],
    "push": lambda values, value: [*values, value],
    "prepend": lambda values, value: [value, *values],
    "concat": lambda *lists: list(chain(*lists)),
    "reverse": lambda values: list(reversed(values)),
    "uniq": _distinct,
    "compact": lambda values: [value for value in values if value],
    "without": lambda values, *others: [value for value in values if value not in others],
    "has": lambda value, values: value in (values or ()),
    "slice": lambda values, first=0, end=None: values[_whole(first) : end],
    "chunk": _chunks,
    # maps
    "dict": _dict,
    "get": lambda values, key: values.get(key, ""),
    "set": _set,
    "unset": _unset,
    "hasKey": lambda values, key: key in values,
    "pluck": lambda key, *maps: [values[key] for values in maps if key in values],
    "keys": lambda *maps: [key for values in maps for key in sorted_by_key(values)],
    "values": lambda values: [value for _, value in sorted_by_key(values.items())],
    "pick": lambda values, *keys: {key: value for key, value in values.items() if key in keys},
    "omit": lambda values, *keys: {key: value for key, value in values.items() if key not in keys},
    "dig": _dig,
    "deepCopy": deepcopy,
    "deepEqual": operator.eq,
    "merge": _merged(override=False),
    "mergeOverwrite": _merged(override=True),
    "fromJson": _read_json,
    "toJson": to_json,
    "toPrettyJson": lambda value: to_json(value, pretty=True),
    "toRawJson": lambda value: to_json(value, in_pages=False),
    # the host
    "env": lambda name: os.environ.get(name, ""),
    "expandenv": lambda text: re.sub(
        r"\$(?:\{(\w+)\}|(\w+))", lambda match: os.environ.get(match[1] or match[2], ""), text
    ),
    "base": _file_name,
    "dir": _directory,
    "clean": _clean,
    "ext": _ending,
    "isAbs": lambda path: path.startswith("/"),
}
_MUST = (
    *(
        "append",
        "push",
        "prepend",
        "first",
        "rest",
        "last",
        "initial",
        "reverse",
        "uniq",
        "without",
        "has",
        "slice",
        "chunk",
    ),
    *("compact", "merge", "mergeOverwrite", "toJson", "toPrettyJson", "toRawJson", "regexMatch", "regexFind"),
    *("regexFindAll", "regexReplaceAll", "regexReplaceAllLiteral", "deepCopy"),
)
"""Functions with a second name in Sprig, such as `mustFirst`, under which they raise errors. Here
they raise errors under both names."""

SPRIG: Mapping[str, Callable[..., Any]] = {
    **{f"sprig_{name}": function for name, function in _FUNCTIONS.items()},
    **{f"sprig_must{name[0].upper()}{name[1:]}": _FUNCTIONS[name] for name in _MUST},
    **{f"sprig_os{name[0].upper()}{name[1:]}": _FUNCTIONS[name] for name in ("base", "dir", "clean", "ext", "isAbs")},
    "sprig_mustFromJson": lambda text: from_json(text, int),
}

"""Reads JSON as Consul does, into msgspec structs. The HTTP API and service files use it.

`decode(body, Shape)` and `convert(document, Shape)` take a `msgspec.Struct` whose fields have
Consul's names (`rename="pascal"`, or `msgspec.field(name="ID")`). They follow Consul's rules:

- Names of fields don't depend on case. `aliases` adds other spellings, such as
  `enable_tag_override`. An alias counts if the field's own name is missing or empty.
- An unknown field is an error if `strict` is set. It is ignored in a shape with
  `takes_unknown_fields = True` and in a `TypedDict`.
- `null` means that the field is missing, except where a field may be None. In a list or map it
  stands for "", 0, or an empty object.
- Text after the document is ignored.
- Invalid Unicode becomes U+FFFD, because nothing could store or send it. That concerns bytes, and
  halves of surrogate pairs such as "\\ud800".
- A `Duration` is text such as "1m30s" or "0.5s", or a number of nanoseconds. The result is an int
  of nanoseconds. Anything else is 0, or an error for a `StrictDuration`.

Raises `JsonError`. Its text begins with the words that Consul's clients look for.
"""

import difflib
import json
import re
import types
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from itertools import islice
from math import isfinite
from types import UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from coordd.messages import durations

T = TypeVar("T")

Duration = Annotated[int, "duration", msgspec.Meta(extra_json_schema={"format": "duration"})]
"""A number of nanoseconds."""
StrictDuration = Annotated[Duration, "strict"]
"""A duration that is refused if it is neither text nor a number."""
Unsigned = Annotated[int, "unsigned", msgspec.Meta(extra_json_schema={"minimum": 0})]

MAX_VALUES = 16 * 1024
"""Limit for one document: lists, objects and commas. A service with all that it may have needs some
1,000."""
_MARK = re.compile(rb'"(?:[^"\\]++|\\.?)*+"?|[,\[{]', re.DOTALL)
"""Matches a string, even one without an end, or a character that stands before a value."""
_MAX_DEPTH = 64
_DECODER = json.JSONDecoder()
_INT64, _UINT64 = range(-(1 << 63), 1 << 63), range(1 << 64)
_TRUE, _FALSE = ("1", "t", "T", "true", "TRUE", "True"), ("0", "f", "F", "false", "FALSE", "False")
_INT = re.compile("[+-]?[0-9]+")
_MAX_DIGITS = 64
_HALF_PAIR = re.compile("[\ud800-\udfff]")
_CUT_OFF = "unexpected EOF"
_SYNTAX = {
    "Expecting property name": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Invalid control character": "in string literal",
    "Invalid \\": "in string escape code",
}
"""Go's words, by the beginning of Python's message."""
_STRINGS = re.compile(r'"(?:[^"\\]|\\.)*"', re.DOTALL)
_FAULT = re.compile(r"Expected `(.*)`, got `\w+`(?: - at `\$(.+)`)?")
_IN_WORDS = {
    "int": "a whole number",
    "float": "a number",
    "str": "a text",
    "bool": "true or false",
    "array": "a list",
    "object": "an object",
}
_STEP = re.compile(r"\.(\w+)|\[(\d*)")
_NAMES: dict[Any, str] = {str: "string", int: "int", bool: "bool", float: "float64", Any: "interface {}"}


class JsonError(ValueError):
    """The JSON text is invalid, or its content does not fit the type."""

    def __init__(self, text: str, in_file: str = "") -> None:
        """`in_file` is the message for errors in a file, which begins with the key."""
        super().__init__(text)
        self.in_file = in_file or text

    def inside(self, step: str) -> "JsonError":
        """Return the same error with the surrounding field or position in a list added."""
        if self.in_file == str(self):
            return self
        return JsonError(str(self), f"{step}{'' if self.in_file[0] in ' [' else '.'}{self.in_file}")


def parse_duration(text: str) -> int:
    """Return the nanoseconds of a text such as "1h2m" or "300ms". Raises: JsonError."""
    try:
        return durations.parse_duration(text)
    except ValueError as error:
        raise JsonError(str(error)) from error


def parse_bool(text: str) -> bool:
    """Return the value of a text such as "true" or "0", as Go reads it. Raises: JsonError."""
    if text not in _TRUE + _FALSE:
        raise JsonError(f'strconv.ParseBool: parsing "{text}": invalid syntax')
    return text in _TRUE


def parse_int(text: str) -> int:
    """Return the value of a decimal number, as Go reads it. Raises: JsonError."""
    if not _INT.fullmatch(text):
        raise JsonError(f'strconv.Atoi: parsing "{text}": invalid syntax')
    if len(text) > _MAX_DIGITS or int(text) not in _INT64:
        raise JsonError(f'strconv.Atoi: parsing "{text}": value out of range')
    return int(text)


def decode(body: bytes, shape: type[T], *, strict: bool = True, aliases: Mapping[str, str] = {}) -> T:
    """Read a JSON text into a struct. With `strict`, an unknown field is an error. `aliases` maps
    other spellings to the names of fields. Raises: JsonError."""
    if not body.strip():
        raise JsonError("EOF")
    if _has_too_many_values(body):
        raise JsonError(f"more than {MAX_VALUES} values in one document")
    try:
        document, _ = _DECODER.raw_decode(body.decode(errors="replace").lstrip())
    except json.JSONDecodeError as error:
        raise JsonError(syntax_fault(error)) from error
    except (ValueError, RecursionError) as error:
        raise JsonError(f"invalid JSON: {error}") from error
    return convert({} if document is None else document, shape, strict=strict, aliases=aliases)


def _has_too_many_values(body: bytes) -> bool:
    """Return whether the document has too many values, without parsing it: half a megabyte of `{}`
    would block all other requests for a second."""
    if sum(map(body.count, (b",", b"[", b"{"))) <= MAX_VALUES:
        return False
    marks = (found for found in _MARK.finditer(body) if found[0][:1] != b'"')  # not counting those inside strings
    return next(islice(marks, MAX_VALUES, None), None) is not None


class _Rules(NamedTuple):
    strict: bool
    aliases: Mapping[str, str]
    """Other spellings of fields, in lower case."""
    lists_of_one: bool


def convert(
    document: Any,
    shape: type[T],
    *,
    strict: bool = True,
    aliases: Mapping[str, str] = {},
    lists_of_one: bool = False,
) -> T:
    """Do the same as `decode` for a document that was already parsed. With `lists_of_one`, a list
    with one value stands for that value where no list is expected. Raises: JsonError."""
    rules = _Rules(strict, {alias.lower(): name for alias, name in aliases.items()}, lists_of_one)
    fitted = _fit(document, shape, rules, 0)
    try:
        return msgspec.convert(fitted, shape)
    except msgspec.ValidationError as error:
        raise JsonError(type_fault(error, fitted, shape, _fields), type_fault_in_file(error, fitted)) from error


def _fit(value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    """Return the value with the names and numbers that msgspec expects for this type."""
    if depth > _MAX_DEPTH:
        raise JsonError("json: exceeded max depth")
    if value is None and (nothing := _nothing(get_origin(shape) or shape)) is not None:
        return nothing
    if isinstance(value, str):
        value = _unicode(value)
    origin = get_origin(shape)
    if rules.lists_of_one and isinstance(value, list) and len(value) == 1 and not _takes_list(shape):
        return _fit(value[0], shape, rules, depth + 1)
    if origin is Annotated:
        if "duration" in shape.__metadata__:
            return _in_range(_duration(value, strict="strict" in shape.__metadata__), _INT64, "int64")
        if "unsigned" in shape.__metadata__:
            return _in_range(value, _UINT64, "uint64")
        return _fit(value, get_args(shape)[0], rules, depth)
    if origin in (Union, types.UnionType):
        inner = [one for one in get_args(shape) if one is not type(None)]
        return _fit(value, inner[0], rules, depth) if value is not None and len(inner) == 1 else value
    if isinstance(value, list) and origin in (list, tuple):
        inner = get_args(shape)[0]
        return [_fit_inner(f"[{at}]", one, inner, rules, depth) for at, one in enumerate(value)]
    if isinstance(value, dict) and origin is dict:
        inner = get_args(shape)[1]
        return {_unicode(name): _fit(one, inner, rules, depth + 1) for name, one in value.items()}
    if (
        isinstance(value, dict)
        and isinstance(shape, type)
        and (is_typeddict(shape) or issubclass(shape, msgspec.Struct))
    ):
        return _fit_struct(value, shape, rules, depth)
    return _in_range(value, _INT64, "int") if shape is int else value


def _takes_list(shape: Any) -> bool:
    origin = get_origin(shape)
    if origin in (Annotated, Union, types.UnionType):
        return any(map(_takes_list, get_args(shape)))
    return shape is Any or (origin or shape) in (list, tuple)


def _fit_inner(step: str, value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    try:
        return _fit(value, shape, rules, depth + 1)
    except JsonError as error:
        raise error.inside(step) from error


def _nothing(kind: Any) -> Any:
    """Return what `null` stands for in a list or map of this type, or None if it stays null."""
    if kind in (str, int, float, bool, list, dict):
        return kind()
    return {} if isinstance(kind, type) and issubclass(kind, msgspec.Struct) else None


def _in_range(value: Any, allowed: range, kind: str) -> Any:
    """Raises: JsonError for a number that is too large for Consul's programs."""
    if isinstance(value, int) and value not in allowed:
        raise JsonError(f"json: cannot unmarshal number {value} into a field of type {kind}")
    return value


def _unicode(text: str) -> str:
    return text if text.isascii() else _HALF_PAIR.sub("\ufffd", text)


def _fit_struct(value: dict[str, Any], shape: type, rules: _Rules, depth: int) -> dict[str, Any]:
    names = _fields(shape)
    fitted: dict[str, Any] = {}
    further: dict[str, Any] = {}
    for given, one in value.items():
        key = given.lower()
        known = names.get(key) or names.get(rules.aliases.get(key, "").lower())
        if known is None:
            if rules.strict and not getattr(shape, "takes_unknown_fields", is_typeddict(shape)):
                raise JsonError(f'json: unknown field "{given}"', unknown_in_file(given, one, names, rules.aliases))
            continue
        if one is not None or type(None) in get_args(known[1]):
            into = fitted if key in names else further
            into[known[0]] = _fit_inner(given, one, known[1], rules, depth)
    empty = {name for name, one in fitted.items() if not one and name in further and type(one) is type(further[name])}
    return {**further, **{name: one for name, one in fitted.items() if name not in empty}}


@cache
def _fields(shape: Any) -> dict[str, tuple[str, Any]]:
    """Return the name in JSON and the type of each field, by its name in lower case."""
    kinds = get_type_hints(shape, include_extras=True)
    if is_typeddict(shape):
        return {name.lower(): (name, kind) for name, kind in kinds.items()}
    names = zip(shape.__struct_fields__, shape.__struct_encode_fields__, strict=True)
    return {encoded.lower(): (encoded, kinds[name]) for name, encoded in names}


def _duration(value: Any, *, strict: bool) -> Any:
    if isinstance(value, str):
        try:
            return parse_duration(value)
        except JsonError as error:
            raise JsonError(str(error), f' = "{value}": must be a duration such as "10s" or "1m30s"') from error
    if isinstance(value, int | float) and not isinstance(value, bool) and isfinite(value):
        return int(value)
    if strict:
        raise JsonError(f"strconv.ParseFloat: parsing {json.dumps(json.dumps(value))}: invalid syntax")
    return 0


def syntax_fault(error: json.JSONDecodeError) -> str:
    at = error.pos + error.msg.startswith("Invalid \\")
    if at >= len(error.doc.rstrip()) or error.msg.startswith("Unterminated"):
        return _CUT_OFF
    where = next((text for start, text in _SYNTAX.items() if error.msg.startswith(start)), "")
    if error.msg.startswith("Expecting ','"):
        where = "after object key:value pair" if _is_in_object(error.doc[:at]) else "after array element"
    return f"invalid character {error.doc[at]!r} {where or 'looking for beginning of value'}"


def _is_in_object(before: str) -> bool:
    """Return whether the innermost open bracket is that of an object."""
    opened = 0
    for sign in reversed(_STRINGS.sub("", before)):
        opened += (sign in "{[") - (sign in "}]")
        if opened > 0:
            return sign == "{"
    return True


def type_fault(error: msgspec.ValidationError, value: Any, shape: Any, fields: Callable[[Any], Any]) -> str:
    """Return Go's message for a value of the wrong type.

    `value` was converted to `shape`. `fields` returns the fields of a struct by their names in
    lower case, each with its type. Go's name of a struct is its `consul_name`. One without it is
    read separately from the object around it, so the message only names its fields.
    """
    found = _FAULT.fullmatch(str(error))
    if found is None:
        return f"json: cannot unmarshal: {error}"
    owner, path = "", ""
    for name, number in _STEP.findall(found[2] or ""):
        shape = _plain(shape)
        if name:
            owner = getattr(shape, "consul_name", "")
            path = f"{path}.{name}" if owner else f".{name}"
            shape = fields(shape)[name.lower()][1]
            value = value[name]
        else:
            shape = get_args(shape)[-1 if get_origin(shape) is dict else 0]
            value = value[int(number)] if number else next(one for one in value.values() if not _fits(one, shape))
    place = f"struct field {owner}{path}" if path else "value"
    return f"json: cannot unmarshal {_kind(value, shape)} into Go {place} of type {_type(shape)}"


def type_fault_in_file(error: msgspec.ValidationError, value: Any) -> str:
    """Return a message for people, such as `port = "8080": must be a whole number`, or "" for other
    errors."""
    found = _FAULT.fullmatch(str(error))
    if found is None:
        return ""
    path, each = "", ""
    for name, number in _STEP.findall(found[2] or ""):
        if not name and not number:  # a value of an object, whose key msgspec does not tell
            each = "each value "
            break
        path += f".{name.lower()}" if name else f"[{number}]"
        value = value[name or int(number)]
    allowed = " or ".join(_IN_WORDS.get(one, one) for one in found[1].split(" | ") if one != "null")
    return f"{path.lstrip('.') or 'this'} = {json.dumps(value, ensure_ascii=False, default=str)[:100]}: {each}must be {allowed}"


def unknown_in_file(key: str, value: Any, names: Iterable[str], aliases: Mapping[str, str]) -> str:
    """Return a message for an unknown field in a file, with the nearest of `names` or of the other
    spellings in `aliases`."""
    if isinstance(value, Mapping) and "name" in names:  # service "web" { … }
        return f'{key} is not a known setting; a name stands inside, as in name = "{key}"'
    known = {*aliases, *names} - {name.lower() for name in aliases.values()}
    near = difflib.get_close_matches(key.lower(), sorted(known), n=1, cutoff=0.6)
    return f"{key} is not a known setting{f'; the nearest is {near[0]}' if near else ''}"


def _plain(shape: Any) -> Any:
    """Return the type without alternatives such as None."""
    while get_origin(shape) in (Annotated, Union, UnionType):
        shape = next(one for one in get_args(shape) if one is not type(None))
    return shape


def _fits(value: Any, shape: Any) -> bool:
    try:
        msgspec.convert(value, shape)
    except msgspec.ValidationError:
        return False
    return True


def _kind(value: Any, shape: Any) -> str:
    if isinstance(value, bool):
        return "bool"
    if isinstance(value, int | float):
        return f"number {value}" if _plain(shape) is int else "number"
    return "string" if isinstance(value, str) else "array" if isinstance(value, list) else "object"


def _type(shape: Any) -> str:
    shape = _plain(shape)
    origin, inner = get_origin(shape), get_args(shape)
    if origin is dict:
        return f"map[string]{_type(inner[1])}"
    if origin in (list, tuple):
        return f"[]{_type(inner[0])}"
    return _NAMES.get(shape) or str(getattr(shape, "__name__", shape)).lstrip("_")

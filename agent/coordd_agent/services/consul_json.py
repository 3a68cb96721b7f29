"""Decodes JSON into msgspec structs with Consul's rules, for the HTTP API and service files.

`decode(body, Shape)` and `convert(document, Shape)` take a `msgspec.Struct` whose fields have
Consul's names (`rename="pascal"`, or `msgspec.field(name="ID")`). The rules are:

- Field names are case-insensitive. `aliases` adds other spellings, such as `enable_tag_override`.
  An alias applies if the field's own name is missing or empty.
- An unknown field is an error if `strict` is set. It is ignored in a shape with
  `takes_unknown_fields = True` and in a `TypedDict`.
- `null` counts as a missing field, unless the field may be None. In a list or map it becomes "", 0
  or an empty object.
- Data after the document is ignored.
- Invalid UTF-8 and lone surrogates such as "\\ud800" become U+FFFD, because they could not be
  stored or sent.
- A `Duration` is a string such as "1m30s" or "0.5s", or a number of nanoseconds, and decodes to an
  int of nanoseconds. Anything else becomes 0, or is an error for a `StrictDuration`.

Errors raise `JsonError`, whose message starts with the words that Consul clients match on.
"""

import difflib
import json
import re
import types
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from math import isfinite
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from coordd import limits
from coordd.messages import durations
from coordd_agent.services.json_size import has_more_values, is_deeper

Duration = Annotated[int, "duration", msgspec.Meta(extra_json_schema={"format": "duration"})]
"""A number of nanoseconds."""
StrictDuration = Annotated[Duration, "strict"]
"""A duration that must be a string or a number."""
Unsigned = Annotated[int, "unsigned", msgspec.Meta(extra_json_schema={"minimum": 0})]

MAX_VALUES = limits.HTTP_JSON.size
"""Limit on the lists, objects and commas in one document."""
_MAX_DEPTH = limits.HTTP_JSON.depth
_TOO_DEEP = f"json: exceeded max depth: {limits.HTTP_JSON.too_deep}"
_MAX_SUGGESTED_LENGTH = 100
_DECODER = json.JSONDecoder()
_INT64, _UINT64 = range(-(1 << 63), 1 << 63), range(1 << 64)
_TRUE, _FALSE = ("1", "t", "T", "true", "TRUE", "True"), ("0", "f", "F", "false", "FALSE", "False")
_INT = re.compile("[+-]?[0-9]+")
_MAX_DIGITS = 64
_SURROGATE = re.compile("[\ud800-\udfff]")
_UNEXPECTED_EOF = "unexpected EOF"
_SYNTAX = {
    "Expecting property name": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Invalid control character": "in string literal",
    "Invalid \\": "in string escape code",
}
"""Go's wording, by the prefix of Python's message."""
_ALL_BUT_BRACKETS = re.compile(r'(?:[^"\[\]{}]++|"(?:[^"\\]++|\\.)*+")++', re.DOTALL)
_TYPE_ERROR = re.compile(r"Expected `(.*)`, got `\w+`(?: - at `\$(.+)`)?")
_TYPE_DESCRIPTIONS = {
    "int": "a whole number",
    "float": "a number",
    "str": "a string",
    "bool": "true or false",
    "array": "a list",
    "object": "an object",
}
_STEP = re.compile(r"\.(\w+)|\[(\d*)")
_NAMES: dict[Any, str] = {str: "string", int: "int", bool: "bool", float: "float64", Any: "interface {}"}


class JsonError(ValueError):
    """The JSON text is invalid, or its content does not fit the type."""

    def __init__(self, text: str, in_file: str = "") -> None:
        """`in_file` is the variant of the message for service files, which starts with the key."""
        super().__init__(text)
        self.in_file = in_file or text

    def inside(self, step: str) -> JsonError:
        """Return this error with the enclosing field or list index prepended to its key."""
        if self.in_file == str(self):
            return self
        return JsonError(str(self), f"{step}{'' if self.in_file[0] in ' [' else '.'}{self.in_file}")


def parse_duration(text: str) -> int:
    """Parse a duration such as "1h2m" or "300ms" into nanoseconds. Raises: JsonError."""
    if len(text) > limits.HTTP_DURATION.size:
        raise JsonError(f"time: invalid duration: {limits.HTTP_DURATION.too_large}")
    try:
        return durations.parse_duration(text)
    except ValueError as error:
        raise JsonError(str(error)) from error


def parse_bool(text: str) -> bool:
    """Parse a boolean as Go's strconv.ParseBool does. Raises: JsonError."""
    if text not in _TRUE + _FALSE:
        raise JsonError(f'strconv.ParseBool: parsing "{text}": invalid syntax')
    return text in _TRUE


def parse_int(text: str) -> int:
    """Parse an integer as Go's strconv.Atoi does. Raises: JsonError."""
    if not _INT.fullmatch(text):
        raise JsonError(f'strconv.Atoi: parsing "{text}": invalid syntax')
    if len(text) > _MAX_DIGITS or int(text) not in _INT64:
        raise JsonError(f'strconv.Atoi: parsing "{text}": value out of range')
    return int(text)


def decode[T](body: bytes, shape: type[T], *, strict: bool = True, aliases: Mapping[str, str] = {}) -> T:
    """Decode JSON into a struct. With `strict`, an unknown field is an error. `aliases` maps other
    spellings to field names. Raises: JsonError."""
    if not body.strip():
        raise JsonError("EOF")
    if has_more_values(body, MAX_VALUES):
        raise JsonError(f"more than {MAX_VALUES} values in one document")
    try:
        document, _ = _DECODER.raw_decode(body.decode(errors="replace").lstrip())
    except json.JSONDecodeError as error:
        raise JsonError(syntax_error_message(error)) from error
    except ValueError as error:
        raise JsonError(f"invalid JSON: {error}") from error
    except RecursionError as error:
        raise JsonError(_TOO_DEEP) from error
    if body.count(b"[") + body.count(b"{") > _MAX_DEPTH and is_deeper(document, _MAX_DEPTH):
        raise JsonError(_TOO_DEEP)
    return convert({} if document is None else document, shape, strict=strict, aliases=aliases)


class _Rules(NamedTuple):
    strict: bool
    aliases: Mapping[str, str]
    """Other spellings of fields, in lower case."""
    lists_of_one: bool


def convert[T](
    document: Any,
    shape: type[T],
    *,
    strict: bool = True,
    aliases: Mapping[str, str] = {},
    lists_of_one: bool = False,
) -> T:
    """Like `decode`, for a document that is already parsed. With `lists_of_one`, a single-element
    list is unwrapped where no list is expected. Raises: JsonError."""
    rules = _Rules(strict, {alias.lower(): name for alias, name in aliases.items()}, lists_of_one)
    fitted = _normalize(document, shape, rules, 0)
    try:
        return msgspec.convert(fitted, shape)
    except msgspec.ValidationError as error:
        raise JsonError(
            type_error_message(error, fitted, shape, _fields), file_type_error_message(error, fitted)
        ) from error


def _normalize(value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    """Normalize a value's names and numbers to what msgspec expects for this type."""
    if depth > _MAX_DEPTH:
        raise JsonError(_TOO_DEEP)
    if shape is str and type(value) is str:  # most values of a large document, which is decoded in one step
        return _unicode(value)
    if shape is int and type(value) is int:
        return _in_range(value, _INT64, "int")
    if value is None and (zero := _zero_value(get_origin(shape) or shape)) is not None:
        return zero
    if isinstance(value, str):
        value = _unicode(value)
    origin = get_origin(shape)
    if rules.lists_of_one and isinstance(value, list) and len(value) == 1 and not _takes_list(shape):
        return _normalize(value[0], shape, rules, depth + 1)
    if origin is Annotated:
        return _normalize_annotated(value, shape, rules, depth)
    if origin in (Union, types.UnionType):
        return _normalize_optional(value, shape, rules, depth)
    if isinstance(value, list) and origin in (list, tuple):
        inner = get_args(shape)[0]
        return [_normalize_nested(f"[{at}]", item, inner, rules, depth) for at, item in enumerate(value)]
    if isinstance(value, dict) and origin is dict:
        inner = get_args(shape)[1]
        return {_unicode(name): _normalize(item, inner, rules, depth + 1) for name, item in value.items()}
    if isinstance(value, dict) and _has_fields(shape):
        return _normalize_struct(value, shape, rules, depth)
    return _in_range(value, _INT64, "int") if shape is int else value


def _normalize_annotated(value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    if "duration" in shape.__metadata__:
        return _in_range(_duration(value, strict="strict" in shape.__metadata__), _INT64, "int64")
    if "unsigned" in shape.__metadata__:
        return _in_range(value, _UINT64, "uint64")
    return _normalize(value, get_args(shape)[0], rules, depth)


def _normalize_optional(value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    """Normalize a value of one type or None. A value of any other union stays as it is."""
    inner = [item for item in get_args(shape) if item is not type(None)]
    return _normalize(value, inner[0], rules, depth) if value is not None and len(inner) == 1 else value


def _has_fields(shape: Any) -> bool:
    return isinstance(shape, type) and (is_typeddict(shape) or issubclass(shape, msgspec.Struct))


def _takes_list(shape: Any) -> bool:
    origin = get_origin(shape)
    if origin in (Annotated, Union, types.UnionType):
        return any(map(_takes_list, get_args(shape)))
    return shape is Any or (origin or shape) in (list, tuple)


def _normalize_nested(step: str, value: Any, shape: Any, rules: _Rules, depth: int) -> Any:
    try:
        return _normalize(value, shape, rules, depth + 1)
    except JsonError as error:
        raise error.inside(step) from error


def _zero_value(kind: Any) -> Any:
    """Return the value that replaces `null` in a list or map of this type, or None to keep null."""
    if kind in (str, int, float, bool, list, dict):
        return kind()
    return {} if isinstance(kind, type) and issubclass(kind, msgspec.Struct) else None


def _in_range(value: Any, allowed: range, kind: str) -> Any:
    """Return the value. Raises: JsonError if it overflows the Go type."""
    if isinstance(value, int) and value not in allowed:
        raise JsonError(f"json: cannot unmarshal number {value} into a field of type {kind}")
    return value


def _unicode(text: str) -> str:
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)


def _normalize_struct(value: dict[str, Any], shape: type, rules: _Rules, depth: int) -> dict[str, Any]:
    names = _fields(shape)
    fitted: dict[str, Any] = {}
    aliased: dict[str, Any] = {}
    for spelling, item in value.items():
        key = spelling.lower()
        known = names.get(key) or names.get(rules.aliases.get(key, "").lower())
        if known is None:
            if rules.strict and not getattr(shape, "takes_unknown_fields", is_typeddict(shape)):
                raise JsonError(
                    f'json: unknown field "{_unicode(spelling)}"',
                    unknown_field_message(spelling, item, names, rules.aliases),
                )
            continue
        if item is not None or type(None) in get_args(known[1]):
            into = fitted if key in names else aliased
            into[known[0]] = _normalize_nested(spelling, item, known[1], rules, depth)
    empty = {
        name for name, item in fitted.items() if not item and name in aliased and type(item) is type(aliased[name])
    }
    return {**aliased, **{name: item for name, item in fitted.items() if name not in empty}}


@cache
def _fields(shape: Any) -> dict[str, tuple[str, Any]]:
    """Return each field's JSON name and type, by lowercase name."""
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
    if type(value) is int or (isinstance(value, float) and isfinite(value)):
        return int(value)
    if strict:
        raise JsonError(f"strconv.ParseFloat: parsing {json.dumps(json.dumps(value))}: invalid syntax")
    return 0


def syntax_error_message(error: json.JSONDecodeError) -> str:
    at = error.pos + error.msg.startswith("Invalid \\")
    if at >= len(error.doc.rstrip()) or error.msg.startswith("Unterminated"):
        return _UNEXPECTED_EOF
    where = next((text for start, text in _SYNTAX.items() if error.msg.startswith(start)), "")
    if error.msg.startswith("Expecting ','"):
        where = "after object key:value pair" if _is_in_object(error.doc[:at]) else "after array element"
    return f"invalid character {error.doc[at]!r} {where or 'looking for beginning of value'}"


def _is_in_object(before: str) -> bool:
    """Return whether the innermost open bracket belongs to an object."""
    opened = 0
    for char in reversed(_ALL_BUT_BRACKETS.sub("", before)):
        opened += (char in "{[") - (char in "}]")
        if opened > 0:
            return char == "{"
    return True


def type_error_message(error: msgspec.ValidationError, value: Any, shape: Any, fields: Callable[[Any], Any]) -> str:
    """Return Go's message for a value of the wrong type.

    `error` arose from converting `value` to `shape`. `fields` returns a struct's fields and their
    types by lowercase name. A struct's Go name is its `consul_name`. Consul decodes a struct
    without one separately from the enclosing object, so the message names only its fields.
    """
    match = _TYPE_ERROR.fullmatch(str(error))
    if match is None:
        return f"json: cannot unmarshal: {error}"
    owner, path = "", ""
    for name, number in _STEP.findall(match[2] or ""):
        shape = _plain(shape)
        if name:
            owner = getattr(shape, "consul_name", "")
            path = f"{path}.{name}" if owner else f".{name}"
            shape = fields(shape)[name.lower()][1]
            value = value[name]
        else:
            shape = get_args(shape)[-1 if get_origin(shape) is dict else 0]
            value = value[int(number)] if number else next(item for item in value.values() if not _fits(item, shape))
    target = f"struct field {owner}{path}" if path else "value"
    return f"json: cannot unmarshal {_kind(value, shape)} into Go {target} of type {_type(shape)}"


def file_type_error_message(error: msgspec.ValidationError, value: Any) -> str:
    """Return a readable message for a type error, such as `port = "8080": must be a whole number`,
    or "" for other errors."""
    match = _TYPE_ERROR.fullmatch(str(error))
    if match is None:
        return ""
    path, each = "", ""
    for name, number in _STEP.findall(match[2] or ""):
        if not name and not number:  # a value in an object, whose key msgspec does not report
            each = "each value "
            break
        path += f".{name.lower()}" if name else f"[{number}]"
        value = value[name or int(number)]
    allowed = " or ".join(
        _TYPE_DESCRIPTIONS.get(type_name, type_name) for type_name in match[1].split(" | ") if type_name != "null"
    )
    return f"{path.lstrip('.') or 'this'} = {json.dumps(value, ensure_ascii=False, default=str)[:100]}: {each}must be {allowed}"


def unknown_field_message(key: str, value: Any, names: Iterable[str], aliases: Mapping[str, str]) -> str:
    """Return the message for an unknown field in a file, suggesting the closest of `names` and
    `aliases`."""
    if isinstance(value, Mapping) and "name" in names:  # service "web" { … }
        return f'{key} is not a known setting; put the name inside the block, as in name = "{key}"'
    known = {*aliases, *names} - {name.lower() for name in aliases.values()}
    near = difflib.get_close_matches(key[:_MAX_SUGGESTED_LENGTH].lower(), sorted(known), n=1, cutoff=0.6)
    return f"{key} is not a known setting{f'; the nearest is {near[0]}' if near else ''}"


def _plain(shape: Any) -> Any:
    """Unwrap `Annotated` and optional types."""
    while get_origin(shape) in (Annotated, Union, UnionType):
        shape = next(argument for argument in get_args(shape) if argument is not type(None))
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

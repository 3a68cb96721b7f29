"""What a cache shows to its application: read-only values, and the result of `parse`."""

import inspect
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from coordd.client.arguments import as_function, as_str
from coordd.errors import ConfigError, InvalidError
from coordd.messages.query import KvPairs

_MAX_NAMED_KEYS = 5


class _ReadOnlyError(AttributeError, TypeError):
    """Jinja looks up the key in `settings.update` only after an AttributeError. Programs catch a TypeError."""


class _LayoutError(ConfigError):
    """The keys can't be passed to `parse`. The text has no values, so it may be logged."""


class ReadOnlyDict(dict[str, str]):
    """A read-only mapping that `json` and `pickle` accept, unlike a `MappingProxyType`."""

    def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        raise _ReadOnlyError("the values of a cache are read-only: use `kv_put`, or change a copy")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = fromkeys = pop = popitem = setdefault = update = property(_refuse)

    def __reduce__(self) -> tuple[object, ...]:
        return dict, (dict(self),)


class Unstarted(Mapping[str, str]):
    """The content of a cache that was never started. Using it raises, because empty content would mislead.
    The attribute itself can be read, as pytest's `monkeypatch` does before it replaces the content."""

    def __init__(self, subject: str) -> None:
        self._subject = subject

    def _refuse(self, *arguments: object) -> NoReturn:
        raise never_started_error(self._subject)

    __getitem__ = __iter__ = __len__ = __eq__ = _refuse


def never_started_error(subject: str) -> InvalidError:
    return InvalidError(f"the cache of {subject} was never started: use `with`, or call `start`")


def as_prefix(name: str, value: object) -> str:
    """Accept a prefix that is empty or ends with a separator. With "app", the key "app/limit" would
    be named "/limit", and a lookup of "limit" would silently get its default."""
    prefix = as_str(name, value)
    if prefix[-1:].isalnum():
        raise InvalidError(f"{name} {prefix!r} must end with a separator: use {prefix + '/'!r}")
    return prefix


def decode_values(result: KvPairs, prefix: str) -> ReadOnlyDict:
    return ReadOnlyDict(
        {pair.key.removeprefix(prefix): (pair.value or b"").decode(errors="surrogateescape") for pair in result.pairs}
    )


def nested[T](parse: Callable[[dict[str, Any]], T]) -> Callable[[dict[str, str]], T]:
    """Return a `parse` for `KvCache` that reverses `coordctl kv sync`, and passes the document to `parse`.

    The key `db/hosts` with the value `["a","b"]` becomes `{"db": {"hosts": ["a", "b"]}}`. A value
    that is a JSON array becomes a list, and every other value stays a string. The settings are
    invalid if a key is also a directory, such as `db` beside `db/hosts`.
    """
    parse = as_function("parse", parse)

    def parse_nested(values: dict[str, str]) -> T:
        document: dict[str, Any] = {}
        for key, value in sorted(values.items()):  # a key sorts before the keys below it
            *directories, name = key.split("/")
            table = document
            for depth, directory in enumerate(directories, 1):
                if not isinstance(table := table.setdefault(directory, {}), dict):
                    parent = "/".join(directories[:depth])
                    raise _LayoutError(f"the key {parent!r} is also the directory of {key!r}; delete one of them")
            table[name] = _decode_list(value)
        return parse(document)

    return parse_nested


def _decode_list(value: str) -> object:
    if value.startswith("["):
        with suppress(ValueError):
            return json.loads(value, parse_constant=int)  # `int` rejects NaN and Infinity, which are not JSON
    return value


def _pydantic_keys(parse: object) -> set[object]:
    """Return the keys that a pydantic model's own `model_validate` reads. Return no keys for another
    function, and for a model that can read keys which its fields don't name."""
    model: Any = getattr(parse, "__self__", None)
    if getattr(parse, "__module__", None) != "pydantic.main" or not hasattr(model, "__pydantic_decorators__"):
        return set()
    config, decorators = model.model_config, model.__pydantic_decorators__
    validators = (*decorators.model_validators.values(), *decorators.root_validators.values())
    if any(validator.info.mode != "after" for validator in validators) or config.get("extra") == "allow":
        return set()
    if model.__pydantic_root_model__ or model.__pydantic_custom_init__:
        return set()
    keys = set()
    for name, field in model.model_fields.items():
        alias = field.validation_alias if config.get("validate_by_alias", True) else None
        if alias is None or config.get("validate_by_name") or config.get("populate_by_name"):
            keys.add(name)
        keys.update(getattr(choice, "path", [choice])[0] for choice in getattr(alias, "choices", [alias]))
    return keys


def _require_no_ignored_table(parse: object, settings: Mapping[str, str]) -> None:
    """Refuse the key `db/host` if a pydantic model would ignore it, and give its field `db` the default."""
    known = _pydantic_keys(parse)
    for key in settings:
        if key not in known and (table := key.partition("/")[0]) in known and table not in settings:
            raise _LayoutError(f"the field {table!r} does not read the key {key!r}; use parse=nested(...)")


def parse_values[T](
    parse: Callable[[dict[str, str]], T], prefix: str, values: Mapping[str, str], valid: Mapping[str, str] | None
) -> T:
    """Call `parse` with a copy of `values` that has no directory keys. `valid` has the last valid values.

    Raises: ConfigError. Its text has no values, which may be secrets, and so omits the text of its cause.
    """
    settings = {name: value for name, value in values.items() if value or not (prefix + name).endswith("/")}
    try:
        try:
            parsed = parse(settings)
        finally:  # pydantic resolves forward references, and their aliases, in the first call
            _require_no_ignored_table(parse, settings)
    except (Exception, SystemExit) as error:  # an exit would end the updates
        change = "" if valid is None else f" after a change of {_changed_keys(valid, values)}"
        reason = error if isinstance(error, _LayoutError) else f"parse raised {type(error).__name__}"
        raise ConfigError(f"invalid settings under prefix {prefix!r}{change}: {reason}") from error
    if inspect.iscoroutine(parsed):
        parsed.close()
        raise ConfigError(f"parse returned a coroutine for prefix {prefix!r}: pass a plain function")
    return parsed


def _changed_keys(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    names = sorted({name for name, _ in old.items() ^ new.items()})
    rest = f" and {len(names) - _MAX_NAMED_KEYS} more" if len(names) > _MAX_NAMED_KEYS else ""
    return ", ".join(map(repr, names[:_MAX_NAMED_KEYS])) + rest

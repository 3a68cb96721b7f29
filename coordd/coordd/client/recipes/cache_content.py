"""What a cache shows to its application: read-only values, and the result of `parse`."""

import inspect
from collections.abc import Callable, Mapping
from typing import NoReturn

from coordd.client.arguments import as_str
from coordd.errors import ConfigError, InvalidError
from coordd.messages.query import KvPairs

_MAX_NAMED_KEYS = 5


class _ReadOnlyError(AttributeError, TypeError):
    """Jinja looks up the key in `settings.update` only after an AttributeError. Programs catch a TypeError."""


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


def parse_values[T](
    parse: Callable[[dict[str, str]], T], prefix: str, values: Mapping[str, str], valid: Mapping[str, str] | None
) -> T:
    """Call `parse` with a copy of `values` that has no directory keys. `valid` has the last valid values.

    Raises: ConfigError. Its text has no values, which may be secrets, and so omits the text of its cause.
    """
    settings = {name: value for name, value in values.items() if value or not (prefix + name).endswith("/")}
    try:
        parsed = parse(settings)
    except (Exception, SystemExit) as error:  # an exit would end the updates
        change = "" if valid is None else f" after a change of {_changed_keys(valid, values)}"
        raise ConfigError(
            f"invalid settings under prefix {prefix!r}{change}: parse raised {type(error).__name__}"
        ) from error
    if inspect.iscoroutine(parsed):
        parsed.close()
        raise ConfigError(f"parse returned a coroutine for prefix {prefix!r}: pass a plain function")
    return parsed


def _changed_keys(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    names = sorted({name for name, _ in old.items() ^ new.items()})
    rest = f" and {len(names) - _MAX_NAMED_KEYS} more" if len(names) > _MAX_NAMED_KEYS else ""
    return ", ".join(map(repr, names[:_MAX_NAMED_KEYS])) + rest

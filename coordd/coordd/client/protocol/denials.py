"""Adds to a denial what only the client knows: the request's key, and where its token came from.

    key 'app/limit': ACL token not found: … (token: the file /run/app.token, from COORD_TOKEN_FILE)

A source is a phrase such as "COORD_TOKEN", and never contains the secret. The source "" leaves denials
as they are, for a program that relays them or explains them itself.
"""

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from coordd.client.token_rotation import with_source
from coordd.errors import DeniedError
from coordd.messages.client import Error, ReadResult, Written
from coordd.messages.command import Failure
from coordd.messages.results import Transacted
from coordd.messages.targets import targets


def explained[R](result: R, request: Struct | None, source: str) -> R:
    """Return a request's reply or error, with an explanation in each denial that it contains."""
    if not source:
        return result
    changed: Any = result
    match result:
        case DeniedError():
            changed = DeniedError(_text(result.text, request, source), result.hint, result.reason)
        case Error(code=DeniedError.code) | Failure(code=DeniedError.code):
            changed = replace(result, text=_text(result.text, request, source))
        case Written(result=Failure() | Transacted() as inner):
            changed = replace(result, result=explained(inner, request, source))
        case ReadResult(value=Transacted() as inner):
            changed = replace(result, value=explained(inner, request, source))
        case Transacted(errors=errors) if errors:  # a step's denial names its key
            errors = tuple(
                replace(error, text=_text(error.text, None, source)) if error.code == DeniedError.code else error
                for error in errors
            )
            changed = replace(result, errors=errors)
    return changed  # type: ignore[no-any-return]


def _text(denial: str, request: Struct | None, source: str) -> str:
    keys = _keys(request) if request is not None else []
    is_named = any(f'"{name}"' in denial or repr(name) in denial for _, name in keys)
    subject = f"{keys[0][0]} {keys[0][1]!r}: " if keys and not is_named else ""
    return with_source(subject + denial, source)


def _keys(request: Struct) -> list[tuple[str, str]]:
    """Return the keys and prefixes of a request, such as ("key", "app/limit")."""
    return [(field, target[field]) for target in targets(request) for field in ("key", "prefix") if field in target]

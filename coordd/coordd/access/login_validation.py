"""Validates auth methods and binding rules before they are written, with the messages of Consul's API."""

import re
from typing import get_args

from coordd.access.builtin import builtin
from coordd.access.logins import KIND, SELECTOR_SHAPE, check_config, is_satisfiable, public_key
from coordd.errors import InvalidError
from coordd.expressions.filters import compile_expression
from coordd.messages.acl import BindType
from coordd.messages.durations import format_duration

TEMPLATED = "templated-policy"
"""A bind type of Consul that coordd lacks."""
_BIND_TYPES: tuple[BindType, ...] = get_args(BindType)
_METHOD_NAME = re.compile(r"[A-Za-z0-9_-]{1,128}")
_MIN_TTL_NS, _MAX_TTL_NS = 60 * 10**9, 24 * 3600 * 10**9


def check_method_name(name: str) -> None:
    """Raises: InvalidError."""
    if not name:
        raise InvalidError("Invalid Auth Method: no Name is set")
    if not _METHOD_NAME.fullmatch(name):
        raise InvalidError("Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")


def check_method(kind: str, max_ttl_ns: int, locality: str, config: str) -> None:
    """Validate an auth method, whose `config` is JSON. Only the leader fetches its keys. Raises: InvalidError."""
    if kind != KIND:
        raise InvalidError(f"Invalid Auth Method: Type should be one of: [{KIND}]")
    if max_ttl_ns and not _MIN_TTL_NS <= max_ttl_ns <= _MAX_TTL_NS:
        what, limit = ("more", _MAX_TTL_NS) if max_ttl_ns > _MAX_TTL_NS else ("less", _MIN_TTL_NS)
        raise InvalidError(f"MaxTokenTTL {format_duration(max_ttl_ns)} cannot be {what} than {format_duration(limit)}")
    if locality not in ("", "local", "global"):
        raise InvalidError("Invalid Auth Method: TokenLocality should be one of 'local' or 'global'")
    for number, key in enumerate(check_config(config).get("JWTValidationPubKeys") or ()):
        try:
            public_key(key)
        except ValueError as error:
            about = f"error parsing public key JWTValidationPubKeys[{number}]"
            raise InvalidError(f"Invalid Auth Method: {about}: it holds no valid public key") from error


def check_rule(bind_type: str, bind_name: str, selector: str, config: str) -> BindType:
    """Validate a binding rule of the method with this configuration, and return its bind type. A selector
    needs the parser, which an event loop must load first. Raises: InvalidError."""
    if selector:
        try:
            compile_expression(selector, SELECTOR_SHAPE)
        except InvalidError as error:
            raise InvalidError(f"Invalid Binding Rule: Selector is invalid: {error.text}") from error
    for field, value in (("BindType", bind_type), ("BindName", bind_name)):
        if not value:
            raise InvalidError(f"Invalid Binding Rule: no {field} is set")
    if bind_type == TEMPLATED:
        raise InvalidError(
            f'Invalid Binding Rule: BindType "{TEMPLATED}" and its BindVars are not supported; '
            'use BindType "service" or "node", or bind a role that has the templated policy'
        )
    if bind_type not in _BIND_TYPES:
        raise InvalidError(f'Invalid Binding Rule: unknown BindType "{bind_type}"; known are {", ".join(_BIND_TYPES)}')
    if not is_satisfiable(bind_type, bind_name, config):
        raise InvalidError("Invalid Binding Rule: invalid BindName")
    if bind_type == "policy" and builtin(bind_name) is not None:
        raise InvalidError(
            f"Invalid Binding Rule: the built-in policy {bind_name} can't be bound; bind a role that has this policy"
        )
    return bind_type

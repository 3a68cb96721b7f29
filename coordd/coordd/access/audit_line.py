"""Encodes a request's line for the audit log of a server or agent, within a size limit.

A request that took effect, or may have, lists all its targets. A failed one gets less space, so that
a client without permissions can't rotate the log away with a few large requests.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from coordd.access.builtin import ANONYMOUS
from coordd.processes.audit_file import json_line

UNKNOWN_TOKEN = "unknown token"  # noqa: S105  logged in place of an accessor
_UNAUTHENTICATED = (UNKNOWN_TOKEN, ANONYMOUS, "")
_MAX_BYTES = 16 * 1024 * 1024
"""Fits the targets of the largest request, even if JSON needs six bytes for each character."""
_MAX_FAILED_BYTES, _MAX_UNAUTHENTICATED_BYTES = 64 * 1024, 4 * 1024
_MAX_TEXT = 4096

_encode = msgspec.json.Encoder().encode


def may_have_effect(fields: dict[str, Any]) -> bool:
    """Return whether a request has succeeded, or may have."""
    return fields["outcome"] in ("done", "unknown")


def request_line(fields: dict[str, Any], targets: Iterable[dict[str, Any]], *, is_authorized: bool = False) -> bytes:
    """Encode a line with these fields, and as many distinct targets as fit. `is_authorized` says
    that an unknown outcome implies that the request was allowed."""
    fields = fields | {name: fields[name][:_MAX_TEXT] for name in ("about", "reason") if name in fields}
    left, encoded = _max_target_bytes(fields, is_authorized), dict[bytes, None]()
    for target in map(_encode, targets):
        left -= len(target) + 1
        if left < 0:
            fields["targets_truncated"] = True
            break
        encoded[target] = None
    if encoded:
        fields["targets"] = list(map(msgspec.Raw, encoded))
    return json_line(fields)


def _max_target_bytes(fields: dict[str, Any], is_authorized: bool) -> int:
    has_token = fields["accessor"] not in _UNAUTHENTICATED
    if not may_have_effect(fields):
        return _MAX_FAILED_BYTES if has_token else _MAX_UNAUTHENTICATED_BYTES
    return _MAX_BYTES if fields["outcome"] == "done" or has_token or is_authorized else _MAX_FAILED_BYTES

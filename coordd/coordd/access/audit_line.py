"""Encodes a request's line for the audit log of a server or agent, within a size limit.

A request that took effect, or may have, lists all its targets. A failed one gets less space, so that
a client without permissions can't rotate the log away with a few large requests. So do the reads
in a transaction without a token, which are filtered and not denied.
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
_BYTES_PER_STRUCT = 8
"""One struct is searched for this many bytes of a limit, because those without names take time too."""

_encode = msgspec.json.Encoder().encode


def may_have_effect(fields: dict[str, Any]) -> bool:
    """Return whether a request has succeeded, or may have."""
    return fields["outcome"] in ("done", "unknown")


def request_line(fields: dict[str, Any], targets: Iterable[dict[str, Any]], *, is_authorized: bool = False) -> bytes:
    """Encode a line with these fields, and as many distinct targets as fit. `is_authorized` says
    that an unknown outcome implies that the request was allowed."""
    fields = fields | {name: fields[name][:_MAX_TEXT] for name in ("about", "reason") if name in fields}
    left, encoded = _max_target_bytes(fields, is_authorized), dict[bytes, None]()
    max_structs = left // _BYTES_PER_STRUCT
    left_for_reads = _MAX_FAILED_BYTES if fields["accessor"] in _UNAUTHENTICATED else left
    for number, target in enumerate(targets):
        data = _encode(target)
        size = len(data) + 1 if target else 0
        left -= size
        if left < 0 or number >= max_structs:
            fields["targets_truncated"] = True
            break
        if target.get("op") == "Look" and (left_for_reads := left_for_reads - size) < 0:
            fields["targets_truncated"] = True
        elif target:
            encoded[data] = None
    if encoded:
        fields["targets"] = list(map(msgspec.Raw, encoded))
    return json_line(fields)


def _max_target_bytes(fields: dict[str, Any], is_authorized: bool) -> int:
    has_token = fields["accessor"] not in _UNAUTHENTICATED
    if not may_have_effect(fields):
        return _MAX_FAILED_BYTES if has_token else _MAX_UNAUTHENTICATED_BYTES
    return _MAX_BYTES if fields["outcome"] == "done" or has_token or is_authorized else _MAX_FAILED_BYTES

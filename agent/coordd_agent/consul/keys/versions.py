"""/v1/coordd/keys/versions: the past values of a key or prefix, with time and author.

    GET /v1/coordd/keys/versions?key=config/db&previous

Versions are returned newest first. Pass `Next` as `after` to get the next page; it is "" on the
last page. `deleted` filters each page, so a page may be empty and still have a `Next`. As everywhere,
`index` makes a blocking query; `change` selects the versions of one index. For the meaning of the
fields, see `coordd/messages/key_versions.py`.
"""

from typing import TypedDict

from coordd.messages.durations import moment
from coordd.messages.key_versions import MAX_INDEX, MAX_PAGE, Action, KeyVersion, KeyVersions, ListVersions, Status
from coordd_agent.consul.endpoint import Endpoint, Parameter, Read, Request
from coordd_agent.consul.keys.kv import number
from coordd_agent.httpserver.errors import HttpError

_DEFAULT_PAGE = 100


class VersionOfKey(TypedDict):
    Key: str
    Index: int
    Time: str
    Action: Action
    AccessorID: str
    Author: str
    Value: bytes | None
    Flags: int
    OtherKeys: int
    Status: Status
    Existed: bool
    Previous: bytes | None
    PreviousFlags: int
    WasEphemeral: bool
    ModifyIndex: int
    Held: bool


class VersionPage(TypedDict):
    Versions: list[VersionOfKey]
    Next: str
    Enabled: bool
    Incomplete: bool


def _list(request: Request) -> Read[VersionPage]:
    key, recurse, only_deleted = request.first("key"), request.has("recurse"), request.has("deleted")
    if not key and not recurse:
        raise HttpError(400, "Missing key name")
    if (change := number(request.first("change", "0"))) > MAX_INDEX:
        raise HttpError(400, f"Invalid change {change}: expected at most {MAX_INDEX}")
    limit = max(1, min(number(request.first("limit")), MAX_PAGE)) if request.has("limit") else _DEFAULT_PAGE

    def show(page: KeyVersions) -> VersionPage:
        return {
            "Versions": [_document(version) for version in page.versions if not only_deleted or _is_deleted(version)],
            "Next": page.next,
            "Enabled": page.is_enabled,
            "Incomplete": page.is_incomplete,
        }

    return Read(ListVersions(key, recurse, change, request.has("previous"), request.first("after"), limit), show)


def _is_deleted(version: KeyVersion) -> bool:
    return version.action in ("delete", "expire") and not version.modify_index


def _document(version: KeyVersion) -> VersionOfKey:
    return {
        "Key": version.key,  # invalid UTF-8 stays escaped, so that the key can be requested by this name
        "Index": version.index,
        "Time": moment(version.time),
        "Action": version.action,
        "AccessorID": version.accessor,
        "Author": version.author,
        "Value": version.value,
        "Flags": version.flags,
        "OtherKeys": version.others,
        "Status": version.status,
        "Existed": version.existed,
        "Previous": version.previous,
        "PreviousFlags": version.previous_flags,
        "WasEphemeral": version.was_ephemeral,
        "ModifyIndex": version.modify_index,
        "Held": version.is_held,
    }


ENDPOINTS = (
    Endpoint(
        "GET",
        "/v1/coordd/keys/versions",
        _list,
        "The versions of a key or prefix, newest first",
        parameters=(
            Parameter("key", "The key; required without `recurse`"),
            Parameter("recurse", "Treat the key as a prefix", "boolean"),
            Parameter("change", "Only the versions with this `Index`", "integer"),
            Parameter("deleted", "Only deletions of keys that don't exist now; a page may then be empty", "boolean"),
            Parameter("previous", "Include the value that each version replaced", "boolean"),
            Parameter("after", "The `Next` cursor of the previous page"),
            Parameter("limit", f"Maximum number of versions; default {_DEFAULT_PAGE}, up to {MAX_PAGE}", "integer"),
        ),
        cache="none",  # a purged secret must not stay readable in an agent's cache
    ),
)

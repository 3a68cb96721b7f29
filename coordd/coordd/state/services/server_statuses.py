"""The servers' statuses (`messages/server_health.py`). A member without a row is passing."""

from typing import cast

from coordd.access.authorizer import Authorizer
from coordd.messages import levels
from coordd.messages.command import Done
from coordd.messages.server_health import GetServerStatuses, ServerStatuses, SetServerStatus, Status
from coordd.state.rows import Rows
from coordd.state.schema import ServerStatusRow
from coordd.types import ServerId

TOPIC = "servers"


def set_status(rows: Rows, command: SetServerStatus) -> Done:
    """Record a status, and delete those of former members."""
    members = _members(rows)
    if command.server not in members:
        return Done(rows.index, ok=False)
    for row in rows.server_statuses.select("ORDER BY server"):
        if row.server not in members:
            rows.server_statuses.delete(row.server)
    rows.server_statuses.put(ServerStatusRow(command.server, command.status, rows.index))
    rows.touch(TOPIC)
    return Done(rows.index)


def members_changed(rows: Rows) -> None:
    if rows.feature_level >= levels.SERVER_STATUSES:
        rows.touch(TOPIC)


def listed(rows: Rows, query: GetServerStatuses, authorizer: Authorizer, accessor: str) -> ServerStatuses:
    if rows.feature_level < levels.SERVER_STATUSES:
        return ServerStatuses({})
    stored = rows.server_statuses.select("ORDER BY server") if rows.server_statuses.count else []
    statuses = {row.server: cast(Status, row.status) for row in stored}
    changed = max((row.modify_index for row in stored), default=0)
    return ServerStatuses({server: statuses.get(server, "passing") for server in _members(rows)}, changed)


def _members(rows: Rows) -> list[ServerId]:
    return [member.id for member in rows.configuration.members] if rows.configuration else []

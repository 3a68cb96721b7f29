"""List what differs between Consul's state and this cluster's after an import, and what to do. Pure.

`state_changes.py` reports the objects that are refused, and `dropped_fields.py` the dropped fields.
"""

import json
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from coordd.access.builtin import ANONYMOUS, builtin
from coordd.messages.definition import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from coordd.messages.durations import format_duration
from coordd.processes.advice import shell_command
from coordd_cli.consul.settings import KEY_LIST_POLICY
from coordd_cli.consul.source_state import Document, OldState
from coordd_cli.consul.state_changes import Present
from coordd_cli.services.external_checks import ADVICE, MONITOR, needs_monitor

_AUTOPILOT_DEFAULTS: Document = {
    "CleanupDeadServers": True,
    "LastContactThreshold": "200ms",
    "MaxTrailingLogs": 250,
    "MinQuorum": 0,
    "ServerStabilizationTime": "10s",
    "DisableUpgradeMigration": False,
}
_AUTOPILOT_TAGS = ("RedundancyZoneTag", "UpgradeVersionTag")


class Loss(NamedTuple):
    """A row of the report."""

    kind: str
    name: str
    reason: str


def not_imported(old: OldState) -> Iterator[Loss]:
    """Yield the parts of Consul's state that the import does not write."""
    yield from (Loss(kind, f"all {count}", "they are not imported") for kind, count in old.left.items() if count)
    yield from map(_maintenance, filter(is_maintenance, old.agent_checks))
    yield from _autopilot(old.autopilot or {})
    if old.has_key_list_policy:
        yield Loss("access control", "enable_key_list_policy", KEY_LIST_POLICY)


def possible_losses(old: OldState) -> Iterator[str]:
    """Yield warnings for state that may be lost. A script may treat any row of `not_imported` as a failure."""
    for check in old.agent_checks:
        if check["Status"] == "critical" and not is_maintenance(check):
            yield (
                f"the check {check['CheckID']} on {check['Node']} is critical: unless a file defines this check,"
                " register it again, or what it keeps out of DNS returns"
            )
    if old.autopilot is None:
        yield "Consul's autopilot settings can't be read: compare them with `consul operator autopilot get-config`"
    yield from monitor_warnings(old)


def monitor_warnings(old: OldState) -> Iterator[str]:
    names = [node["Node"] for node in old.nodes if any(needs_monitor(row.get("Definition")) for row in node["Checks"])]
    if names:
        nodes = f"node {names[0]}" if len(names) == 1 else f"nodes {names[0]} and {len(names) - 1} more"
        yield (
            f"no agent runs the checks of the external {nodes}, so they keep their status unless a program"
            f" such as {MONITOR} updates them; {ADVICE}"
        )


def is_maintenance(check: Document) -> bool:
    return check["CheckID"] == NODE_MAINTENANCE or str(check["CheckID"]).startswith(SERVICE_MAINTENANCE)


def _maintenance(check: Document) -> Loss:
    node, service, notes = check["Node"], check["ServiceID"], check.get("Notes") or ""
    command = (
        shell_command("coordctl maint --service {} --reason {} --enable", service, notes)
        if service
        else shell_command("coordctl maint --reason {} --enable", notes)
    )
    name = f"{service} on {node}" if service else node
    advice = f"start the agent without its services first, as in docs/reference/consul-migration.md, and run on {node}: {command}"
    return Loss("maintenance", name, f"it returns to DNS when the agent starts; {advice}")


def _autopilot(settings: Document) -> Iterator[Loss]:
    changed: dict[str, Any] = {}
    for name, default in _AUTOPILOT_DEFAULTS.items():
        value = settings.get(name, default)
        if isinstance(default, str) and isinstance(value, int):  # a snapshot has nanoseconds
            value = format_duration(value)
        if value != default:
            changed[name] = value
    if changed:
        reason = f"to keep these settings, PUT {json.dumps(changed)} to /v1/operator/autopilot/configuration"
        yield Loss("autopilot", " ".join(changed), reason)
    for name in filter(settings.get, _AUTOPILOT_TAGS):
        yield Loss("autopilot", name, "there are no such tags: each server reports its own version and `zone`")


def held_keys(old: OldState) -> Iterator[Loss]:
    """Yield the keys that a session holds. They are imported without it."""
    for key, session_id in old.held_keys.items():
        name = key.encode(errors="surrogateescape").decode(errors="replace")
        # A later deletion would take the lock from its new holder.
        delete = "before a program locks it in coordd, run: " + shell_command("coordctl kv delete {}", name)
        if (session := old.sessions.get(session_id)) is None:
            reason = (
                "it is unlocked here, and its session has expired or the token lacks session:read: stop its holder,"
                f" and if Consul then deletes the key, {delete}"
            )
            yield Loss("locked keys", name, reason)
            continue
        holder = f"its holder on {session['Node']}"
        if session.get("Behavior") == "delete":
            reason = f"Consul deletes it with its session, but here it stays: stop {holder}, and {delete}"
            yield Loss("ephemeral keys", name, reason)
        else:
            yield Loss("locked keys", name, f"it is unlocked here: stop {holder} before a program locks it in coordd")


def only_here(old: OldState, present: Present, external_nodes: Collection[str]) -> Iterator[Loss]:
    """Yield the objects that this cluster has and Consul lacks. `external_nodes` has the names of
    this cluster's nodes without an agent."""
    for accessor in _absent(
        present.tokens, [ANONYMOUS, present.own_token, *(token["AccessorID"] for token in old.tokens)]
    ):
        name = f"{accessor} {present.tokens[accessor].description}".strip()
        delete = shell_command("coordctl acl token delete {}", accessor)
        yield Loss("tokens", name, f"it is valid here; if it was revoked in Consul, run: {delete}")
    for id_ in _absent(present.roles, (role["ID"] for role in old.roles)):
        yield _deletable("roles", present.roles[id_].name, f"send DELETE /v1/acl/role/{id_}")
    for id_ in _absent(present.policies, (policy["ID"] for policy in old.policies)):
        if not builtin(id_):
            name = present.policies[id_].name
            yield _deletable("policies", name, "run: " + shell_command("coordctl acl policy delete {}", name))
    for id_ in _absent(present.queries, (query["ID"] for query in old.queries)):
        yield _deletable("prepared queries", present.queries[id_].name or id_, f"send DELETE /v1/query/{id_}")
    for name in _absent(external_nodes, (node["Node"] for node in old.nodes)):
        yield _deletable("external nodes", name, "run: " + shell_command("coordctl nodes deregister {}", name))
    for node in old.nodes:
        if entry := present.nodes.get(node["Node"]):
            services = _absent([row.service.id for row in entry.services], (each["ID"] for each in node["Services"]))
            checks = _absent([row.check.id for row in entry.checks], (each["CheckID"] for each in node["Checks"]))
            for kind, ids in (("external services", services), ("external checks", checks)):
                for id_ in ids:
                    yield _deletable(kind, f"{id_} on {node['Node']}", "use PUT /v1/catalog/deregister")
    for name in _absent(present.keys, (key.name for key in old.keys)):
        yield _deletable("keys", name, "run: " + shell_command("coordctl kv delete {}", name))


def _absent(here: Iterable[str], in_consul: Iterable[str]) -> list[str]:
    return sorted(set(here) - set(in_consul))


def _deletable(kind: str, name: str, remedy: str) -> Loss:
    return Loss(kind, name, f"if it was deleted in Consul, {remedy}")

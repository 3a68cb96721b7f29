"""Counts nodes, and the instances of each service, by health status, for metrics.

SQLite counts all instances from an index. Only failing checks, and the instances on their nodes,
are read as rows.
"""

from collections import Counter, defaultdict

from coordd.access.authorizer import Authorizer
from coordd.messages.definition import in_maintenance, worst_of
from coordd.messages.results import HealthCounts, StatusCounts
from coordd.state.access import visible
from coordd.state.file.indexes import NOT_PASSING
from coordd.state.file.meter import ROW_READ
from coordd.state.rows import Rows
from coordd.state.topics import fold

MAX_SERVICES = 5000

_Failing = dict[tuple[str, str], str]
"""The worst status of the failing checks, by node and service id. The id is "" for node checks."""


def count(rows: Rows, authorizer: Authorizer) -> HealthCounts:
    """Return the counts of the nodes and instances that the token may read. An instance has the
    worst status of its own checks and its node's, as in `status_of`."""
    failing = _failing(rows, authorizer)
    services = _services(rows, authorizer, failing)
    if len(services) > MAX_SERVICES:
        services.sort(key=lambda service: _urgency(service[1]))
    kept = tuple(sorted(services[:MAX_SERVICES]))
    return HealthCounts(_nodes(rows, authorizer, failing), kept, len(services) - len(kept))


def _urgency(counts: StatusCounts) -> tuple[bool, bool]:
    """Return a sort key that puts services without a healthy instance first, and passing ones last."""
    return bool(counts.passing or counts.warning), not (counts.warning or counts.critical or counts.maintenance)


def _failing(rows: Rows, authorizer: Authorizer) -> _Failing:
    readable = visible.Sql("1") if visible.sees_all(authorizer, "node", "service") else visible.checks(authorizer)
    sql = f"SELECT node, service_id, id, status FROM checks WHERE {NOT_PASSING} AND {readable.text}"  # noqa: S608
    failing: _Failing = {}
    for node, service_id, check, status in rows.look(sql, readable.values):
        rows.meter.spend(ROW_READ)
        own = status if in_maintenance(check) is None else "maintenance"
        failing[node, service_id] = worst_of((own, other)) if (other := failing.get((node, service_id))) else own
    return failing


def _nodes(rows: Rows, authorizer: Authorizer, failing: _Failing) -> StatusCounts:
    total = rows.nodes.count
    if not visible.sees_all(authorizer, "node"):
        source = visible.named(authorizer, "node", "nodes", "node")
        names = rows.look(f"SELECT node FROM {source.text}", source.values)  # noqa: S608  no input
        total = sum(_sees(rows, authorizer, node) for (node,) in names)
    statuses = Counter(
        status for (node, service_id), status in failing.items() if not service_id and _sees(rows, authorizer, node)
    )
    return StatusCounts(total - statuses.total(), **statuses)


def _services(rows: Rows, authorizer: Authorizer, failing: _Failing) -> list[tuple[str, StatusCounts]]:
    """Return the counts by service. Names are case-insensitive, and the lowest spelling is used."""
    sees_all = visible.sees_all(authorizer, "node", "service")
    source = visible.Sql("services WHERE 1") if sees_all else visible.instances(authorizer)
    # `visible` may select some hidden rows too, so rows are merged only if one permission covers them.
    by_node = "''" if visible.sees_all(authorizer, "node") else "node"
    groups = "name COLLATE NOCASE" + (", node" if by_node == "node" else "")
    sql = f"SELECT min(name), {by_node}, count(*) FROM {source.text} GROUP BY {groups}"  # noqa: S608  no input
    names: dict[str, str] = {}
    totals: Counter[str] = Counter()
    for name, node, instances in rows.look(sql, source.values):
        if _sees(rows, authorizer, node, name):
            folded = fold(name)
            names[folded] = min(name, names.get(folded, name))
            totals[folded] += instances

    statuses: defaultdict[str, Counter[str]] = defaultdict(Counter)
    # A restricted token must not pay for the failing checks of hidden nodes.
    on_failing_nodes = f" AND node IN (SELECT node FROM checks WHERE {NOT_PASSING})" if sees_all else ""  # noqa: S608
    sql = f"SELECT node, id, name FROM {source.text}{on_failing_nodes}"  # noqa: S608  no input
    for node, service_id, name in rows.look(sql, source.values) if failing else ():
        rows.meter.spend(ROW_READ)
        of_node, own = failing.get((node, "")), failing.get((node, service_id))
        status = worst_of((of_node, own)) if of_node and own else of_node or own
        if status and (sees_all or _sees(rows, authorizer, node, name)):
            statuses[fold(name)][status] += 1

    services = []
    for folded, name in sorted(names.items()):
        rows.meter.spend(ROW_READ)
        unhealthy = statuses[folded]
        services.append((name, StatusCounts(totals[folded] - unhealthy.total(), **unhealthy)))
    return services


def _sees(rows: Rows, authorizer: Authorizer, node: str, service: str = "") -> bool:
    """Authorize a row, and charge the meter, so that a long loop is run in slices."""
    rows.meter.spend(2 * ROW_READ)
    return authorizer.sees(node, service)

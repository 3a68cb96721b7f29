"""Lists of the catalog that are read by their changes: queries, random writes, and a reader with the agent's code."""

import random
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from coordd.messages import command as c
from coordd.messages.client import ReadResult
from coordd.messages.coordinate import Coordinate
from coordd.messages.pages import CatalogList, refresh_of
from coordd.messages.query import ListChecks, ListInstances, ListNodes, Query, ServiceHealth
from coordd_agent.views import lists

_RACK = (("rack", "1"),)
LISTS: tuple[CatalogList, ...] = (
    ListNodes(),
    ListNodes(node_meta=_RACK),
    ListNodes(address="10.1.0.1"),
    ListNodes(later=(("zone", "z"),)),
    ServiceHealth("WEB"),
    ServiceHealth("web", mesh=True),
    ServiceHealth("web", tags=("v1",), node_meta=_RACK),
    ServiceHealth("web", without_checks=True),
    ListInstances(),
    ListInstances(tags=("V1",)),
    ListInstances(node_meta=_RACK, without_checks=True),
    ListInstances("web"),
    ListChecks(),
    ListChecks(service="web"),
    ListChecks(service="web", status="critical"),
    ListChecks(status="passing", node_meta=_RACK),
    ListChecks(status="critical", servers=True),
    ListChecks(ids=("alive",), output="x"),
    ListChecks(without_services=True),
)
LOOKUPS: tuple[CatalogList, ...] = (
    ListInstances(node="n1"),
    ListChecks("n1"),
    ListChecks(times=True),
    ServiceHealth("web", times=True),
    ServiceHealth("", address="10.1.0.9"),
    ServiceHealth("", mesh=True),
    ServiceHealth("web", prepared="all"),
)
"""Queries that ignore `since`."""
RULES = (
    '{"node_prefix": {"": "read", "hid": "deny"}, "service_prefix": {"": "read", "hid": "deny"}}',
    '{"node": {"n1": "read"}, "service_prefix": {"": "read"}}',
    '{"node_prefix": {"": "read"}, "service": {"web": "read"}}',
    '{"node_prefix": {"": "read"}, "service_prefix": {"": "read"}}',
    '{"node_prefix": {"n": "read"}}',
)
NODES, SERVICES = ("n1", "N1", "n2", "n3", "hid"), ("web", "Web", "api", "hid")


class Reader:
    """Reads lists as an agent does, and needs a running event loop."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(lists, "MIN_ITEMS", 0)
        self._lists = lists.Lists()
        self.pages: list[ReadResult] = []
        """The replies of the last read."""
        self.changes = Counter[tuple[Query, str]]()
        """How many reads of each query and token got some changed nodes in place of the whole list."""

    def read(self, query: Query, token: str, ask: Callable[[Query], ReadResult]) -> ReadResult:
        pages, self.pages = self._lists.pages(query, token, "default"), []
        while not pages.complete:
            self.pages.append(ask(pages.query))
            pages.add(self.pages[-1])
        self.changes[query, token] += bool(self.changed_nodes)
        return pages.result

    @property
    def changed_nodes(self) -> tuple[str, ...] | None:
        """Return the nodes that the last read got, or None if it got the whole list."""
        refresh = refresh_of(self.pages[0].value)
        return None if refresh is None else refresh.nodes


def registration(node: str, service: str = "", status: c.CheckStatus = "passing") -> c.Register:
    """Return the registration of a node with a check, which belongs to an instance of `service` if given."""
    check = c.CheckDefinition(f"of-{service}", "", status, service)
    return c.Register(
        node, "10.1.0.1", services=(c.ServiceDefinition(service, service),) if service else (), checks=(check,)
    )


def _random_registration(rng: random.Random) -> c.Register:
    node, instance, check = rng.choice(NODES), rng.choice("ab"), rng.choice(("alive", "other"))
    service = c.ServiceDefinition(instance, rng.choice(SERVICES), rng.choice(((), ("v1",))), port=rng.choice((80, 81)))
    status: c.CheckStatus = rng.choice(("passing", "critical"))
    definition = c.CheckDefinition(check, "", status, rng.choice(("", "a", "b")), rng.choice(("", "x")))
    is_session = rng.random() < 0.1
    things = (("node", ""), ("service", instance), ("check", check))
    return c.Register(
        node,
        rng.choice(("10.1.0.1", "10.1.0.2")),
        rng.choice(("", "", "", "aaaaaaaa-0000-0000-0000-000000000000")),  # an id renames its node
        {"rack": rng.choice("112")},
        services=(service,) if rng.random() < 0.6 else (),
        checks=(c.CheckDefinition(check, "", type="session") if is_session else definition,) * (rng.random() < 0.6),
        skip_node_update=rng.random() < 0.7,
        external=rng.random() < 0.7,
        service_details=(c.ServiceDetails(instance, "connect-proxy", rng.choice(("web", "web", "hid"))),)
        * rng.randrange(2),
        check_details=(c.CheckDetails(check, '{"SessionName":"job"}'),) * is_session,
        later_fields=(c.LaterFields(*rng.choice(things), {"zone": "z"}),) * (rng.random() < 0.3),  # type: ignore[call-arg, arg-type]
    )


def random_commands(rng: random.Random, term: int = 1) -> Iterator[c.Command]:
    """Yield writes to a few nodes, without end. Some of them fail."""
    while True:
        node, first, second = rng.choice(NODES), _random_registration(rng), _random_registration(rng)
        failing = c.Step(c.Expect("key", "missing", exists=True))
        others: list[c.Command] = [
            c.Deregister(node, external=True),
            c.Deregister(node, rng.choice("ab")),
            c.Deregister(node, check_id=rng.choice(("alive", "other"))),
            c.SetNodeStatus(term, (c.NodeStatus(node, rng.choice(("passing", "critical"))),)),
            c.SetDrain(node, rng.choice(("", "a")), rng.choice(("disk", None))),
            c.CreateSession(node, node, "job", node_checks=()),
            c.DestroySession(node),
            c.UpdateCoordinates(((node, Coordinate()),)),
            c.Transaction((c.Step(change=first), c.Step(change=second))),
            c.Transaction((c.Step(change=first), failing)),
        ]
        yield first if rng.random() < 0.55 else rng.choice(others)

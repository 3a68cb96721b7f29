"""The library's `instances(service, tag=...)` selects the instances that DNS returns."""

from hypothesis import example, given
from hypothesis import strategies as st

from coordd.client import CheckDefinition, CheckInfo, Health, HealthEntry, NodeInfo, ServiceDefinition, ServiceInfo
from coordd.client._async.api import healthy_instances
from coordd_agent.dns.selection import select
from coordd_agent.dns.views import _instance
from coordd_agent.settings import DnsSettings

TAGS = st.sampled_from(("v2", "V2", "eu", "v2.eu", "EU.v2", "v2.", "v"))
STATUSES = st.sampled_from(("passing", "warning", "critical"))


def entry(node: str, tags: list[str], status: str) -> HealthEntry:
    service = ServiceInfo(node, ServiceDefinition("web", "web", tags=tuple(tags)), 1, 1)
    check = CheckInfo(node, CheckDefinition("check", "check", status), "", (), 1, 1)
    return HealthEntry(NodeInfo(node, "192.0.2.1", "", {}, {}, 1, 1), service, (check,))


@given(st.lists(st.tuples(st.lists(TAGS, max_size=3), STATUSES), max_size=4), TAGS | st.none())
@example([(["V2", "eu"], "passing"), (["v2"], "passing")], "v2.EU")
@example([(["v2", "eu"], "passing"), (["v2.eu"], "critical")], "v2.eu")
def test_library_and_dns_select_the_same_instances(instances: list[tuple[list[str], str]], tag: str | None) -> None:
    entries = tuple(entry(f"n{number}", *fields) for number, fields in enumerate(instances))
    verdicts = select([_instance(entry) for entry in entries], (tag or "").lower(), DnsSettings())
    answered = [verdict.instance.node.name for verdict in verdicts if not verdict.reason]
    assert [entry.node.node for entry in healthy_instances(Health(entries), tag)] == answered

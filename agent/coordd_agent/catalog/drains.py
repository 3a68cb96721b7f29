"""Adds the effects of drains to this node's local checks. `coordd/messages/drain.py` describes drains."""

from collections.abc import Iterable, Mapping

from coordd.messages import drain
from coordd.messages.command import ServiceDefinition
from coordd.messages.query import CheckInfo


def with_effects(
    node: str, checks: Iterable[CheckInfo], services: Iterable[ServiceDefinition], reasons: Mapping[str, str]
) -> list[CheckInfo]:
    """Return local checks sorted by id, with the effects that the servers add for the drains of the node
    and of these services. `reasons` is as in `drain.reasons`."""
    by_id = {info.check.id: info for info in checks}
    for service_id, name, tags in (("", "", ()), *((service.id, service.name, service.tags) for service in services)):
        if service_id in reasons:
            effect = drain.effect(service_id, reasons[service_id])
            local = by_id.get(effect.id)
            if local is None or not drain.is_local(local.check, service_id):
                by_id[effect.id] = CheckInfo(node, effect, name, tags, create_index=0, modify_index=0)
    return [by_id[key] for key in sorted(by_id)]

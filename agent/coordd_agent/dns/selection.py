"""Chooses the instances of a service for an answer, with a reason for each that is left out."""

import random
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from coordd.messages.coordinate import Coordinate
from coordd.messages.named_ports import ports_of
from coordd_agent.catalog.locality import Location, distance, rtt_from
from coordd_agent.dns.views import Instance
from coordd_agent.settings import DnsSettings

Rank: TypeAlias = Callable[[Instance], tuple[float, ...]]
"""Returns an instance's sort key. Instances with the same key form a tier, and take turns."""


class Verdict(NamedTuple):
    instance: Instance
    reason: str
    """Why the instance is left out, or "" if it is in the answer."""


def select(
    instances: Sequence[Instance], tag: str, settings: DnsSettings, *, is_partial: bool = False, port: str = ""
) -> list[Verdict]:
    """Return a verdict for each instance. With `is_partial`, other instances may exist, so the share of
    healthy ones is unknown. With the name of a `port`, the returned instances have that port's number."""
    tags = _wanted_tags(instances, tag, settings)
    instances, without_port = _split_by_port(instances, port) if port else (instances, [])
    verdicts = [
        Verdict(instance, _tag_problem(instance, tags) or _health_problem(instance, settings)) for instance in instances
    ]
    if settings.min_answered_percent and not is_partial:
        verdicts = _apply_panic_threshold(verdicts, tags, settings)
    verdicts += without_port
    return verdicts


def by_locality(settings: DnsSettings, here: Location) -> Rank | None:
    """Rank this host's zone first, and then its region. Return None if the host has neither."""
    if not here.zone and not here.region:
        return None
    return lambda instance: (distance(here, instance.later, instance.node.meta.get(settings.zone_key, "")),)


def by_distance(coordinates: Mapping[str, Coordinate], node: str, ties: Rank | None) -> Rank:
    """Rank instances by distance: those on `node` itself first, those with an unknown position last."""
    seconds = rtt_from(node, coordinates)
    return lambda instance: (seconds(instance.node.name), *(ties(instance) if ties else ()))


def in_order(instances: list[Instance], rank: Rank | None, rng: random.Random) -> list[Instance]:
    rng.shuffle(instances)
    if rank is not None:
        instances.sort(key=rank)
    return instances


def tier_lengths(ordered: Sequence[Instance], rank: Rank | None) -> list[int]:
    return [len(ordered)] if rank is None else [len(list(tier)) for _, tier in groupby(ordered, rank)]


def has_longer_tag(instances: Sequence[Instance], tag: str) -> bool:
    """Return whether a tag ends in `.TAG`, so that the DNS name for `tag` has subdomains."""
    return any(candidate.endswith(f".{tag}") for instance in instances for candidate in instance.tags)


def _split_by_port(instances: Sequence[Instance], name: str) -> tuple[list[Instance], list[Verdict]]:
    """Return the instances that have this named port, with its number as their port, and verdicts for the others."""
    offering, others = [], []
    for instance in instances:
        number = next((named.port for named in ports_of(instance.later) if named.name.lower() == name), None)
        if number is None:
            others.append(Verdict(instance, f"has no port {name}"))
        elif number == instance.port:
            offering.append(instance)
        else:
            # The port of a tagged address translates only the main port.
            tagged = {tag: (address, number) for tag, (address, _) in instance.tagged_addresses.items()}
            offering.append(replace(instance, port=number, tagged_addresses=tagged))
    return offering, others


def _wanted_tags(instances: Sequence[Instance], tag: str, settings: DnsSettings) -> tuple[str, ...]:
    """Return the tags that an instance must have.

    As in Consul, the labels before the service name form one dotted tag. If no instance has that
    tag and `several_tags` is set, each label is a separate tag.
    """
    if "." in tag and settings.several_tags and not any(tag in instance.tags for instance in instances):
        return tuple(tag.split("."))
    return (tag,) if tag else ()


def _tag_problem(instance: Instance, tags: tuple[str, ...]) -> str:
    missing = [tag for tag in tags if tag not in instance.tags]
    return f"has no tag {missing[0]}" if missing else ""


def _health_problem(instance: Instance, settings: DnsSettings) -> str:
    if instance.status == "critical":
        return f"critical: {instance.worst_check}"
    if instance.status == "warning" and settings.only_passing:
        return f"warning: {instance.worst_check} (only_passing is set)"
    return ""


def _apply_panic_threshold(verdicts: list[Verdict], tags: tuple[str, ...], settings: DnsSettings) -> list[Verdict]:
    """Ignore all checks if fewer than `min_answered_percent` of the instances would remain: the
    checks are then more likely broken than the instances. Instances in maintenance stay
    excluded."""

    def is_eligible(instance: Instance) -> bool:
        return not instance.maintenance and not _tag_problem(instance, tags)

    answered = sum(not reason for _, reason in verdicts)
    if answered * 100 >= settings.min_answered_percent * sum(is_eligible(instance) for instance, _ in verdicts):
        return verdicts
    return [Verdict(instance, "" if is_eligible(instance) else reason) for instance, reason in verdicts]

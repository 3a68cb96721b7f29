"""Describes what one step of a sync does to tokens and roles. No I/O."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from coordd.messages.durations import moment
from coordd_cli.access.sync.declarations import POLICY, BindingRule, Key, Method, Token
from coordd_cli.access.sync.simulation import NO_PERMISSIONS, Simulation, Subject

_MAX_LABELS = 10


def take_step(simulation: Simulation, key: Key) -> list[str]:
    """Move an object to its final form, and return the effects, such as `token ci gains key:write app/*`."""
    old, new = simulation.before.get(key), simulation.after.get(key)
    subjects = simulation.affected[key]
    alone = Subject(token=Token((key.name,)), labels=["the policy"])
    if key.kind == POLICY:
        subjects = [*subjects, alone]
    before = [simulation.permissions(subject, simulation.current) or NO_PERMISSIONS for subject in subjects]
    simulation.move(key, simulation.after)
    if isinstance(new, Method):
        return list(_method_effects(old if isinstance(old, Method) else replace(new, binding_rules=()), new))
    if isinstance(old, Method):
        return [*_revoked(subjects), *_method_effects(old, replace(old, binding_rules=()))]
    by_change: dict[tuple[str, str], list[Subject]] = defaultdict(list)
    for subject, could in zip(subjects, before, strict=True):
        if (can := simulation.permissions(subject, simulation.current) or NO_PERMISSIONS) != could:
            for change in simulation.changes(could, can):
                # The policy itself is named only for a change that reaches none of its tokens and roles.
                if subject is not alone or change not in by_change:
                    by_change[change].append(subject)
    effects = [_sentence(affected, verb, permission) for (verb, permission), affected in by_change.items()]
    if isinstance(new, Token) and new.expires and not (isinstance(old, Token) and old.expires == new.expires):
        effects.append(f"expires at {moment(new.expires_ns)}")
    return effects


def _sentence(subjects: Sequence[Subject], verb: str, rest: str) -> str:
    labels = [label for subject in subjects if not subject.method for label in subject.labels]
    logins = sum(len(subject.labels) for subject in subjects if subject.method)
    parts = labels[:_MAX_LABELS]
    if len(labels) > _MAX_LABELS:
        parts.append(f"{len(labels) - _MAX_LABELS:,} more")
    if logins:
        parts.append("1 login" if logins == 1 else f"{logins:,} logins")
    who = " and ".join(filter(None, (", ".join(parts[:-1]), parts[-1])))
    return f"{who} {verb if len(labels) + logins == 1 else verb.removesuffix('s')} {rest}"


def _revoked(logins: Sequence[Subject]) -> Iterator[str]:
    if logins:
        yield _sentence(logins, "loses", "all access")


def _method_effects(old: Method, new: Method) -> Iterator[str]:
    yield from (f"removes {_described(rule)}" for rule in old.binding_rules if rule not in new.binding_rules)
    for field in old.__struct_fields__:
        if field not in ("config", "binding_rules") and getattr(old, field) != getattr(new, field):
            yield f"changes {field}"
    for setting in sorted(old.config.keys() | new.config.keys()):
        if old.config.get(setting) != new.config.get(setting):
            yield f"changes config.{setting}"
    yield from (f"adds {_described(rule)}" for rule in new.binding_rules if rule not in old.binding_rules)


def _described(rule: BindingRule) -> str:
    return f"the rule that binds {rule.bind_type} {rule.bind_name} " + (
        f"if {rule.selector}" if rule.selector else "for every login"
    )

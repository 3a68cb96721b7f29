"""Applies the binding rules of declared auth methods to the logins that never expire.

Such a login stores its claims and its original grants. It keeps those original grants that a new login with
the same claims would get, so a revert restores them, and no sync gives it others. A login without grants
expires like a pruned token, so that a much later rule can't revive it by its outdated claims.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace as replace_fields
from itertools import product
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.access.claims import LIST_MAPPINGS, VALUE_MAPPINGS, Identity, mappings_digest
from coordd.access.login_links import resolve_links
from coordd.access.logins import Bound, Link, bound, grants_of, links_of
from coordd.client.request_types import expect
from coordd.errors import ConfigError, ConflictError, CoorddError, DeniedError, reworded
from coordd.messages.acl import AclSetToken, Grants, LoginClaims
from coordd.messages.acl_query import BindingRuleInfo, TokenDetails
from coordd.messages.command import AclDeleteToken, Done
from coordd.messages.query import TokenInfo
from coordd_cli.access.sync.cluster import read_snapshot
from coordd_cli.access.sync.declarations import METHOD, POLICY, ROLE, Key, Method, Objects
from coordd_cli.access.sync.plan import Step
from coordd_cli.access.sync.simulation import NO_PERMISSIONS, Permissions, Simulation, Subject
from coordd_cli.access.sync.snapshot import Snapshot, login_method, token_declaration
from coordd_cli.access.sync.target import Target
from coordd_cli.access.sync.writes import REMNANT_LIFETIME
from coordd_cli.access.token_options import claims_cell
from coordd_cli.core.call import Call
from coordd_cli.core.render import listed

_MAX_PASSES = 3
_REMAPPED = "the claim mappings have changed since the login"
"""The stored claims may then mean something else, so they restore no grants."""


class Change(NamedTuple):
    token: TokenInfo
    claims: LoginClaims
    links: frozenset[Link]
    deletes: bool

    def step(self) -> Step:
        held, who = _held(self.token), _label(self.token)
        effects = [f"{who} loses {kind} {name}" for kind, name in sorted(held - self.links)]
        effects += [f"{who} regains {kind} {name}" for kind, name in sorted(self.links - held)]
        effects = effects or [f"{who} no longer expires" if held else f"{who} has no grants, and expires in seven days"]
        return Step("delete" if self.deletes else "update", Key("login", self.token.accessor), effects)

    def granted(self) -> TokenInfo:
        """Return the token with its new grants and the names of its new roles."""
        grants, roles = grants_of(sorted(self.links), self.claims.datacenter)
        details = replace(self.token.details, grants=grants, role_names=roles)
        return replace(self.token, policies=grants.policies, management=False, details=details)

    def command(self, snapshot: Snapshot) -> AclSetToken | AclDeleteToken:
        token = self.granted()
        if self.deletes:
            return AclDeleteToken(token.accessor)
        return AclSetToken(
            token.accessor,
            b"",
            token.description,
            grants=token.details.grants,
            roles=tuple(snapshot.roles[name].id for name in token.details.role_names),
            local=token.details.local,
            expires=0 if self.links else snapshot.time + REMNANT_LIFETIME,
            method=token.details.method,
            cas=token.modify_index,
            claims=self.claims,
        )


def changes(snapshot: Snapshot, target: Target, declared: Collection[Key], *, revoke: bool) -> list[Change]:
    """Return how the logins differ from the target. Raises: ConfigError for a doubtful change without `revoke`."""
    if not (logins := list(_lasting(snapshot))):
        return []
    simulation = Simulation(snapshot, target, "")
    before, after = _State(simulation, snapshot.objects), _State(simulation, target.objects)
    decisions: dict[tuple[Key, bytes], _Decision] = {}
    changed, doubts = [], []
    for key, token in logins:
        held, claims, doubt = _held(token), token.details.claims, ""
        if key in snapshot.objects and key not in target.objects:
            doubt = "--prune deletes it with its auth method" if held else ""
        elif key in declared and claims is not None:
            if (alike := (key, msgspec.msgpack.encode(claims))) not in decisions:
                decisions[alike] = _decide(before, after, key, claims)
            decision = decisions[alike]
            links = decision.links & held if decision.doubt == _REMAPPED else decision.links
            if held != links:
                changed.append(Change(token, decision.claims, links, decision.deletes))
                doubt = decision.doubt if held - links else ""
            elif bool(held) == bool(token.details.expires):  # its grants were changed outside a sync
                changed.append(Change(token, claims, links, deletes=False))
        elif pruned := [link for link in held if link in snapshot.objects and link not in target.objects]:
            doubt = "--prune deletes its {} {}, and it has no claims by which a revert could restore that".format(
                *min(pruned)
            )
        if doubt and not revoke:
            doubts.append(f"login {token.accessor} ({_label(token)}): {doubt}")
    if doubts:
        heading = "these logins would lose access, and may belong to running jobs; to allow it, add --revoke-logins:"
        raise ConfigError(listed(heading, doubts))
    return changed


def removals(changed: Sequence[Change]) -> list[Change]:
    """Return the part of each change that removes grants, which a sync writes first."""
    return [
        change._replace(links=change.links & held) for change in changed if (held := _held(change.token)) - change.links
    ]


def applied(snapshot: Snapshot, changed: Sequence[Change]) -> Snapshot:
    """Return the snapshot as it is after these changes."""
    tokens = {change.token.accessor: change.granted() for change in changed}
    return replace_fields(snapshot, tokens=[tokens.get(token.accessor, token) for token in snapshot.tokens])


def write(call: Call, snapshot: Snapshot, changed: Sequence[Change]) -> list[Step]:
    """Return the steps that were taken. A login that has changed or logged out meanwhile is skipped."""
    steps = []
    try:
        outcomes = call.link.outcomes(change.command(snapshot) for change in changed)
        for change, outcome in zip(changed, outcomes, strict=True):
            if isinstance(outcome, CoorddError):
                raise outcome
            if expect(outcome, Done).ok:
                steps.append(change.step())
    except CoorddError as error:
        raise reworded(
            error, f"can't update the logins: {error}; running the command again continues the sync"
        ) from error
    return steps


def finish(call: Call, declared: Collection[Key], *, revoke: bool) -> Iterator[Step]:
    """After a sync's other writes, restore grants, and correct the logins that the old rules have created meanwhile."""
    for _ in range(_MAX_PASSES):
        snapshot = read_snapshot(call)
        try:
            changed = changes(snapshot, Target(snapshot.objects, []), declared, revoke=revoke)
        except ConfigError as error:  # its exit code would say that nothing was changed
            raise ConflictError(f"the changes are applied, but {error}") from error
        yield from (steps := write(call, snapshot, changed))
        if len(steps) == len(changed):
            return
    raise ConflictError("the changes are applied, but somebody else keeps changing the logins; run the command again")


def notes(snapshot: Snapshot, target: Target, declared: Collection[Key]) -> Iterator[str]:
    """Count the logins to which changed binding rules don't apply."""
    advice = "`coordctl acl token delete ACCESSOR` revokes one"
    if count := sum(key in declared and token.details.claims is None for key, token in _lasting(snapshot)):
        yield f"logins with neither an expiry nor claims: {count:,}; changed binding rules don't apply to them; {advice}"
    narrowed = {
        key.name
        for key, old in snapshot.objects.items()
        if isinstance(old, Method) and isinstance(new := target.objects.get(key), Method)
        if set(old.binding_rules) - set(new.binding_rules)
    }
    expiring = (token for token in snapshot.unnamed if token.details.expires and token.details.claims is None)
    if count := sum(token.details.method in narrowed for token in expiring):
        yield f"logins that keep their grants until they expire: {count:,}; {advice}"


def _lasting(snapshot: Snapshot) -> Iterator[tuple[Key, TokenInfo]]:
    """Yield the logins that were created without an expiry, each after the key of its auth method."""
    for token in snapshot.unnamed:
        if login_method(token) and (token.details.claims is not None or not token.details.expires):
            yield Key(METHOD, token.details.method), token


def _held(token: TokenInfo) -> frozenset[Link]:
    grants = replace(token.details.grants, policies=token_declaration(token).policies)
    templates = (("templated_policy", policy.template) for policy in grants.templates)
    return frozenset((*links_of(grants, token.details.role_names), *templates))


def _label(token: TokenInfo) -> str:
    return " ".join(filter(None, (token.details.method, claims_cell(token.details)[:200])))


class _State:
    """The objects before or after a sync, as a `login_links.Store`."""

    def __init__(self, simulation: Simulation, objects: Objects) -> None:
        self._simulation, self.objects = simulation, objects
        self._spellings: dict[Link, list[Link]] = defaultdict(list)
        for key in objects:
            self._spellings[key.kind, key.name.lower()].append(key)

    def spellings(self, link: Link) -> list[Link]:
        kind, name = link
        return [link] if kind not in (POLICY, ROLE) or link in self.objects else self._spellings[kind, name.lower()]

    def rule_lengths(self, link: Link) -> Iterable[int]:
        return map(len, self._permissions([link]).rules)

    def authorizer(self, links: Iterable[Link]) -> Authorizer:
        return self._simulation.authorizer(self._permissions(links))

    def _permissions(self, links: Iterable[Link]) -> Permissions:
        grants, roles = grants_of(links, "")
        token = TokenInfo("", "", grants.policies, False, 0, 0, TokenDetails(grants, role_names=roles))
        return self._simulation.permissions(Subject(token=token_declaration(token)), self.objects) or NO_PERMISSIONS

    def bind(self, key: Key, claims: LoginClaims) -> tuple[set[Link], set[Link]]:
        """Return the links that the rules name for these claims, and the links that a new login would get."""
        absent = frozenset(claims.absent_values), frozenset(claims.absent_lists)
        who = Identity(claims.values, claims.lists, *absent, claims.unreadable_values, claims.unreadable_lists)
        rules = _decidable_rules(method, who) if isinstance(method := self.objects.get(key), Method) else ()
        named, links = Bound(Grants(), ()), []
        with suppress(DeniedError):
            links = resolve_links(self, named := bound(rules, who, ""), who)
        return {*links_of(named.grants, named.roles)}, {*links_of(*grants_of(links, ""))}


def _decidable_rules(method: Method, who: Identity) -> Iterator[BindingRuleInfo]:
    """Yield the rules that need no claim that was mapped after the login. If such a claim counted as empty,
    it would pass a selector that excludes."""
    mapped = {name.lower(): targets for name, targets in method.config.items() if targets}
    values, lists = (
        dict.fromkeys({*mapped.get(setting.lower(), {}).values()} - stored.keys(), "")
        for setting, stored in ((VALUE_MAPPINGS, who.value), (LIST_MAPPINGS, who.list))
    )
    probe = Identity(who.value, who.list, frozenset(values), frozenset(lists), values, lists)
    for declared in method.binding_rules:
        rule = BindingRuleInfo("", "", declared.bind_type, declared.bind_name, declared.selector, "", 0, 0)
        with suppress(DeniedError):
            if values or lists:
                bound([rule], probe, "")
            yield rule


class _Decision(NamedTuple):
    claims: LoginClaims
    links: frozenset[Link]
    deletes: bool
    doubt: str
    """Why a loss of grants may be a mistake, or ""."""


def _decide(before: _State, after: _State, key: Key, claims: LoginClaims) -> _Decision:
    original = frozenset(claims.granted)
    named, links = after.bind(key, claims)
    kept, lost = original & links, original - links

    def restricting(own: frozenset[Link]) -> set[Link]:
        pairs = product((before, after), original - own)
        return {link for state, link in pairs if state.authorizer(own).effect_of(state.authorizer([link])).restricts}

    if denials := restricting(kept) | lost.intersection(claims.denials):
        kept, claims = frozenset(), replace(claims, denials=tuple(sorted(denials)))
    if not kept and restricting(kept):
        return _Decision(claims, kept, True, "it is deleted, because the default policy would lift its denials")
    method, doubt = after.objects[key], ""
    if isinstance(method, Method) and mappings_digest(method.config) != claims.mappings:
        doubt = _REMAPPED
    elif lost and (others := (links | (named - before.bind(key, claims)[0])) - original):
        doubt = "the rules now bind it to {} {}, which only a new login gets".format(*min(others))
    return _Decision(claims, kept, False, doubt)

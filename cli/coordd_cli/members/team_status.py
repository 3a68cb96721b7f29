"""Narrows `coordctl status` to one team: its services, jobs and quotas, and a missing leader. No I/O."""

from collections.abc import Iterator

from msgspec.structs import replace

from coordd.access.authorizer import authorizer_of
from coordd.errors import CoorddError, NotFoundError
from coordd.messages import jobs
from coordd.messages.client import ReadResult
from coordd.messages.key_quotas import KeyQuotas
from coordd.messages.query import ServiceNames, TokenRules
from coordd.messages.status import Item, Replies, items_of, quota_item

_NO_LEADER = Item("problem", "cluster", "", "No leader is known. `coordctl status` without --team shows the cause.")


def team_items(
    team: str, replies: Replies, names: ReadResult | CoorddError, rules: ReadResult | CoorddError, now: float
) -> list[Item]:
    """Return the team's rows, with a note for each of its healthy services and quotas.

    `names` and `rules` are reads of `ListServices` and `ResolveToken`.
    Raises: DeniedError if the token is unknown, NotFoundError if the team certainly has nothing.
    """
    unfiltered = replies._replace(unhealthy=_unfiltered(replies.unhealthy), marks=_unfiltered(replies.marks))
    items = [
        _NO_LEADER if item.is_missing_leader else item.requiring(["quota"])
        for item in items_of(unfiltered, now)
        if _concerns(team, item)
    ]
    items += _hidden(team, rules)
    notes = []
    if isinstance(names, ReadResult) and isinstance(names.value, ServiceNames):
        is_known = isinstance(replies.unhealthy, ReadResult)
        notes += [Item("note", "service", name, "is healthy") for name, _ in names.value.services if is_known]
    else:
        items.append(Item("unknown", "service", "", f"the services can't be listed: {names}"))
    if isinstance(replies.quotas, ReadResult) and isinstance(replies.quotas.value, KeyQuotas):
        notes += map(quota_item, replies.quotas.value.quotas)
    listed = {(item.shown_kind, item.name) for item in items}
    items += (note for note in notes if _concerns(team, note) and (note.shown_kind, note.name) not in listed)
    if not any(item.name or item.level != "note" for item in items) and not (replies.jobs and replies.jobs.count):
        raise NotFoundError(f"team {team!r} has no service {team} or {team}-*, no job and no quota")
    return items


def _unfiltered(read: ReadResult | CoorddError) -> ReadResult | CoorddError:
    """Drop the flag that other teams' rows cause. `_hidden` decides whether the team's rows are complete."""
    return replace(read, filtered=False) if isinstance(read, ReadResult) else read


def _concerns(team: str, item: Item) -> bool:
    match item.shown_kind:
        case "cluster":
            return item.is_missing_leader or item.level == "unknown"
        case "service":
            return item.name in ("", team) or item.name.startswith(f"{team}-")
        case "quota":
            covers_team = f"{team}/".startswith(item.name)  # true for a row without a name too
            return covers_team or item.name.startswith((f"{team}/", f"/{team}/", f"{jobs.PREFIX}{team}/"))
    return item.shown_kind == "job"  # only the team's jobs were read


def _hidden(team: str, rules: ReadResult | CoorddError) -> Iterator[Item]:
    if not isinstance(rules, ReadResult) or not isinstance(rules.value, TokenRules):
        yield Item("unknown", "cluster", "", f"the token's permissions can't be read: {rules}")
        return
    token = authorizer_of(rules.value)
    sees_services = token.allows("service", team, "read") and token.allows_prefix("service", f"{team}-", "read")
    if not sees_services or not token.allows_prefix("node", "", "read"):
        text = f"rows may be missing: the token may not read all nodes, and the services {team} and {team}-*"
        yield Item("unknown", "service", "", text)
    sees_all_quotas = token.allows("operator", "", "read") or token.allows("acl", "", "read")
    if not sees_all_quotas and not token.allows_prefix("key", f"{team}/", "read"):
        yield Item("unknown", "cluster", "", f"quotas may be missing: the token may not read all of {team}/", "quota")

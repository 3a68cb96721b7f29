"""How a refusal (`messages/refusals.py`) is stored in deduplicated results and in a mirror's status.

From feature level 14 on, the stored string is the reason's name and the arguments, each after a
separator, and `wording` renders it when it is read. Below that level it is the text that the
versions of those levels stored, since digests cover it. Responses to commands have
the current wording at every level.
"""

# ruff: noqa: E501  # one text per line

import re
from collections.abc import Sequence
from functools import cache

import msgspec

from coordd.messages import levels
from coordd.messages.command import Failure
from coordd.messages.refusals import Invalid, Reason, Refused
from coordd.state.limits import MAX_FAILURE_TEXT
from coordd.types import Index

_SEPARATOR = "\x1f"
_MAX_STORED_BYTES = MAX_FAILURE_TEXT + 50
_MAX_JSON_BYTES = 950
"""Keeps a client's row below 1 MiB. That row is JSON, where a control character takes six bytes."""
_TEXTS = {reason.name: str(reason.value) for kind in Reason.__subclasses__() for reason in kind}


class StoredFailure(msgspec.Struct, frozen=True, array_like=True, tag="no", omit_defaults=True):
    """A refusal among a client's deduplicated results. Digests cover it, so it never gets another field."""

    index: Index
    code: str
    string: str = ""


def failure(refusal: Refused, index: Index, level: int) -> Failure:
    """Return the response to a refused command. It has a reason only at the feature levels that
    store one, because a retry must get the same response."""
    reason = refusal.name if level >= levels.REFUSAL_CODES else ""
    return Failure(index, refusal.code, str(refusal)[:MAX_FAILURE_TEXT], reason)


def stored(refusal: Refused, level: int, max_text: int | None = MAX_FAILURE_TEXT) -> str:
    """Return the string that stands for a refusal in the state at this feature level."""
    name = refusal.reason.name
    if level < levels.REFUSAL_CODES:
        return FORMER_TEXTS.get(name, _TEXTS[name]).format(*refusal.arguments)[:max_text]
    arguments = (str(argument).replace(_SEPARATOR, "?") for argument in refusal.arguments)
    encoded = _SEPARATOR.join(("", name, *arguments)).encode(errors="replace")
    string = encoded[:_MAX_STORED_BYTES].decode(errors="ignore")
    while (excess := len(msgspec.json.encode(string)) - _MAX_JSON_BYTES) > 0:
        string = string[: -1 - excess // 6]
    return string


def wording(string: str) -> str:
    """Return the text for a stored string. A string without a known reason is a text already."""
    return _decoded(string)[0]


def replayed(result: StoredFailure) -> Failure:
    """Return the response to a retry of a refused command, from the stored result."""
    for name, pattern in _former_patterns():
        if match := pattern.fullmatch(result.string):  # its arguments are quoted already
            return Failure(result.index, result.code, _render(_TEXTS[name].replace("!a}", "}"), match.groups()))
    return Failure(result.index, result.code, *_decoded(result.string))


def _decoded(string: str) -> tuple[str, str]:
    """Return the text for a stored string, and the reason that clients get."""
    name, *arguments = string[1:].split(_SEPARATOR)
    if not string.startswith(_SEPARATOR) or (text := _TEXTS.get(name)) is None:
        return string, ""
    return _render(text, arguments), "" if name == Invalid.RELAYED.name else name


def _render(text: str, arguments: Sequence[str]) -> str:
    return text.format(*arguments, *[""] * text.count("{"))[:MAX_FAILURE_TEXT]  # stored arguments may be cut off


@cache
def _former_patterns() -> list[tuple[str, re.Pattern[str]]]:
    """Return a pattern for each former text. Longer ones come first, since one may extend another."""
    patterns = []
    for name, text in sorted(FORMER_TEXTS.items(), key=lambda item: -len(item[1])):
        literals = map(re.escape, re.split(r"\{.*?\}", text))
        patterns.append((name, re.compile(f"([^{_SEPARATOR}]*)".join(literals))))
    return patterns


FORMER_TEXTS = {
    "ACCESSOR_IN_USE": "accessor {!a} is in use: draw another one",
    "AGENT_STILL_ALIVE": "the agent of node {!a} on this host lives, or has just ended: another one gets the name once it counts as failed",
    "ALREADY_BOOTSTRAPPED": "ACLs were bootstrapped at index {}; use the token made then",
    "ALREADY_COMPACTED": "the history begins at revision {} already",
    "ALREADY_IN_A_GROUP": "this cluster belongs to another one, or has groups itself",
    "ALREADY_PROMOTED": "{!a} is written here already",
    "ANONYMOUS_ACCESSOR": "{!a} is the accessor of those without a token; draw another one",
    "AUTH_METHOD_CONFIG": "the configuration of an auth method is a JSON object",
    "AUTOPILOT_RANGE": "the numbers of these settings are from 0 to {}",
    "BACKUP_TOO_NEW": "the archive is of feature level {}, the cluster is at {}: upgrade it first",
    "BUG": "the servers met a fault of their own: nothing was changed",
    "CHUNK_FLAGS_RANGE": "flags came that are no unsigned 64-bit integer",
    "CHUNK_KEY_OUTSIDE": "{!a} came, which is not below the prefix",
    "CHUNK_MALFORMED": "the answer from there makes no sense",
    "CHUNK_TOO_LARGE": "too many rows in one portion",
    "CLIENT_ID_IN_USE": "this client identity is in use: draw another",
    "CLUSTER_NAME_CHARACTERS": "{} {!a} may hold only letters, digits, and hyphens between them",
    "COMPACTS_FUTURE": "the last revision is {}",
    "CONTROL_CHARACTERS": "{} {!a} holds control characters",
    "DANGLING_ROW": "a row of {} in the archive belongs to nothing in {}",
    "DEADLOCK": "to wait would close a circle: a session that is waited for waits for this one",
    "DEADLOCK_CHECK_TOO_LARGE": "more than {} sessions wait here: whether there is a circle is unknown",
    "DUPLICATE_ROWS": "two rows of the archive exclude each other",
    "FOLLOWS_OTHER_SOURCE": "{!a} follows {!a}: unfollow it first",
    "FOLLOWS_OWN_PREFIX": "{!a} is written here: promote it in {!a}",
    "FUTURE_REVISION": "revision {} is not reached yet, the last one is {}",
    "GROUP_HAS_KEYS": "the keys below {!a} live there: move them first",
    "GROUP_IS_MOVING": "the keys below {!a} are still on their way from there",
    "GROUP_NAME_TAKEN": "another cluster is named {} already",
    "GROUP_NOT_REACHED": "{} was not reached yet: try again",
    "GROUP_PORT_RANGE": "the group would be at {}, and there is no such port",
    "GROUP_SECRET_LENGTH": "a group's secret has at least {} characters",
    "HASH_LENGTH": "a secret's hash has 32 bytes",
    "HISTORY_AGE_RANGE": "the history keeps events for 0 to {} ms",
    "HISTORY_OFF": "the cluster keeps no history of keys: `coordctl operator history on` begins one",
    "HISTORY_SIZE_RANGE": "the history keeps {} to {} bytes",
    "INVITATION_EXPIRED": "the invitation would be over already",
    "JOINED_REMOTELY": "{} is joined there already, and an invitation changes nothing about it: leave it there first",
    "JOINED_WITH_OTHER_KEYS": "{} is joined already, with other keys: leave it first, if that is right",
    "JOINS_OWN_GROUP": "{} runs on the servers of this cluster, and is known already",
    "KEYS_ARE_LOCAL": "the keys below {!a} live here",
    "KEYS_IN_ROOT": "the keys live in {}",
    "KEYS_IN_TRANSIT": "the keys are still on their way to {}",
    "KEYS_MOVED": "these keys live in {!a}, which clients of this version find by themselves",
    "LIVE_NODE_IN_CATALOG": "node {!a} is in the catalog, and lives; deregister it first",
    "LOCKS_ALREADY_HELD": "this session holds some of these locks already: release them first",
    "LOCK_COUNT": "a request names 1 to {} locks, each once",
    "LOCK_HAS_NO_LIMIT": "lock {!a} has no places, as those say who hold it or wait for it",
    "LOCK_IS_SEMAPHORE": "{!a} is a semaphore of Consul's clients, and no lock",
    "LOCK_LIMIT_DIFFERS": "lock {!a} has {} places, as those say who hold it or wait for it",
    "LOCK_LIMIT_RANGE": "a lock has 1 to {} places, or it is shared, or held by one alone",
    "MAX_TOKEN_TTL_RANGE": "the longest life of a token is out of range",
    "MIRROR_INCOMPLETE": "the copy of {!a} is not complete: some of its keys are missing or old",
    "MIRROR_OVERLAPS": "{!a} has to do with another datacenter already, and overlaps",
    "MIRROR_READ_ONLY": "keys below {!a} are a copy of those in datacenter {!a}: write there",
    "MISSING_CHUNKS": "{} portions of this restore are here, not {}",
    "MOVES_ALL_KEYS": "a group gets keys with a prefix, not all keys",
    "MOVES_HELD_KEY": "{!a} belongs to a session or lease, which can't move",
    "MOVES_MIRRORED_KEYS": "the keys below {!a} have to do with datacenter {}: unfollow them first",
    "MOVE_FROM_OWNER": "the keys live in {}: move them from there",
    "MOVE_OVERLAPS": "{!a} overlaps, and was moved already",
    "MOVE_UNFINISHED": "{} has not let go of the keys yet: try again",
    "NAME_CHARACTERS": "{} {!a} may hold only letters, digits and - . _",
    "NAME_HAS_TOKEN": "the name of node {!a} is taken, and this agent does not prove to be on the same host; delete its token first, if that host is no more: {}",
    "NAME_OF_DEAD_NODE": "the name of node {!a} is taken, and this agent does not prove to be on the same host; deregister it first, if that host is no more: {}",
    "NAME_OF_LIVE_NODE": "the name of node {!a} is taken, and its agent lives, and this agent does not prove to be on the same host; deregister it first, if that host is no more: {}",
    "NESTED_GROUP": "this is a group itself: add it to {!a}",
    "NODE_CHECK_ON_SERVICE": "{} speaks of the node: it can be no check of a service",
    "NODE_CLONED": "node {!a} belongs to the agent at {}, which lives; the one at {} is left out: its data folder is a copy. Stop it, remove the file node-id there, and give it a name of its own",
    "NODE_HAS_TOKEN": "node {!a} has the token {} already; delete it if that agent is no more",
    "NODE_OWNED": "node {!a} belongs to the agent at {}, which lives; the one at {} is left out. Give one of them another name (the setting node)",
    "NONCANONICAL_KEY": "the key has characters that stand for the bytes of others: write those",
    "NOT_A_JOIN_TOKEN": "this is no join token; `coordctl acl join-token` makes one",
    "NOT_BOOTSTRAPPED": "the first management token is made by `acl bootstrap`, so that none is there unnoticed",
    "NUL_IN_PREFIX": "a prefix has no NUL",
    "POLICY_EXISTS": "a policy with the name {!a} exists already",
    "PROMOTES_GROUP_PREFIX": "{} must hand the keys over: move them there",
    "QUERIES_RESERVED": "too many prepared queries: the places that are left are for management",
    "QUERY_EXISTS": "prepared query {!a} exists already; draw another id",
    "QUERY_ID_FORMAT": "a prepared query's id is a UUID in lower case, not {!a}",
    "QUERY_ID_IS_NAME": "id {!a} is the name of a prepared query; draw another id",
    "QUERY_QUOTA": "{} prepared queries were made with this token, which is its share; delete some first",
    "QUERY_TOKEN_NEEDS_SECRET": "a query has a token of its own by that token's secret alone",
    "READS_FROM_MIRROR": "{!a} is a copy here: datacenter {!a} is in charge",
    "REPLACES_TOO_MUCH": "the values there have more than {} MiB: change them in smaller parts",
    "RESTORE_LEFTOVERS": "there are still rows of an earlier restore: clear them first",
    "RESULT_TOO_LARGE": "more than {} MiB of keys begin so; ask for a longer prefix",
    "REVISION_COMPACTED": "revision {} is not kept any more, the oldest one is {}",
    "ROLE_EXISTS": "a role with the name {!a} exists already",
    "RULES_NOT_JSON": "the rules are no JSON of the expected form",
    "SECRET_IN_USE": "another token has this secret; draw a new one",
    "SEQUENCE_RANGE": "a numbered write needs 1 <= lowest <= number",
    "SESSION_EXISTS": "session {!a} exists already; draw another id",
    "SPANS_GROUPS": "keys below {!a} live in {}, and not all that is asked for does: ask for it apart",
    "TEMPLATE_WITH_TOKEN": "a template can't have a token of its own: its names choose the service",
    "TOKEN_EXISTS": "token {!a} exists already; draw another accessor",
    "TOKEN_HASH_LENGTH": "a token's secret is given by its SHA-256, {} bytes",
    "TOO_MANY_DELETIONS": "more than a tenth of the {} keys here would go: they are not in {}",
    "TOO_MANY_EPOCHS": "nobody can be promoted after epoch {}: unfollow the prefix",
    "TOO_MANY_GROUPS": "at most {} groups can be beside a cluster",
    "TOO_MANY_IDENTITIES": "at most {} identities",
    "TOO_MANY_INVITATIONS": "{} invitations are open: wait until one is over",
    "TOO_MANY_MIRRORS": "at most {} prefixes can be followed",
    "TOO_MANY_RUNS": "an agent tells of {} earlier runs at most",
    "TOO_MANY_SESSIONS": "too many sessions; end some first",
    "TOO_MANY_SHARDS": "at most {} prefixes can move",
    "TREE_TOO_LARGE": "more than {} keys begin so; delete them in smaller parts",
    "TXN_COMPARES_TOO_MUCH": "more than {} MiB would be compared: ask for less at once",
    "TXN_RESULT_TOO_LARGE": "the transaction shows more than {} MiB of keys: ask for fewer at once",
    "UNFOLLOWS_DURING_MOVE": "{} has not let go of the keys yet: that ends by itself",
    "UNFOLLOW_UNFINISHED": "it is being unfollowed: repeat that",
    "UNKNOWN_DATACENTER": "no datacenter {!a} is joined",
    "UNKNOWN_INVITATION": "this invitation is unknown, over or used: `coordctl datacenter invite` makes another",
    "UNKNOWN_MIRROR": "no datacenter is followed for the prefix {!a}",
    "UNKNOWN_RESTORE": "no such restore is under way: another one may have taken its place",
    "UNKNOWN_TABLE": "an archive holds no table {!a}",
    "UNREADABLE_CHUNK": "the portion can't be read",
    "UPGRADE_CONFLICT": "another session that shares lock {!a} waits to have it alone: release it",
    "WAITS_IN_OTHER_MODE": "this session waits to hold these locks in another way: release them first",
    "WAITS_IN_OTHER_REQUEST": "this session waits for some of these locks by another request: release them first",
    "WRITE_IN_QUERY": "an operation that changes something must be sent as a command",
}
"""The texts that are stored below feature level 14, where they differ from today's. Never edit one."""

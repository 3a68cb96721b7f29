"""The changed observations and the refusals that are accepted, because the docs describe them."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.e2e.matrix.features import VERSIONS


class Page(NamedTuple):
    """A quotation from a page in `docs`."""

    name: str
    words: str


LOST = Page("backup.md", "every holder of a lock or a key has lost it")
VALUE = Page("backup.md", "locks and sessions stay as they are")
ENDED = Page("backup.md", "Ephemeral keys (tied to a process, session or lease) are not restored")
SAME = Page("from-consul.md", "behave the same, including expiry at twice the TTL and the lock delay")
EXPIRED = Page("locks.md", "before another client could acquire the lock")
RESET = Page("watches.md", "A restore resets the history")
BOOTSTRAPPED = Page("watches.md", "bootstrapped again in the meantime, the watch exits with an error")
LEVEL = Page("reference/feature-levels.md", "automatic address changes, the timeline")
ACROSS = Page("reference/feature-levels.md", "transactions and fenced writes across Raft groups")
PASSED = Page("from-etcd.md", "Restart programs that may have seen lower ones")
MOVED = Page("groups.md", "restarts when the key moves")
STAYS = Page("groups.md", "they stay where they are, and the command names one")
TOKENS = Page("access.md", "Give each program a token, as below. Then deny the rest")
TAKEN = Page("locks.md", "restoring these keys revokes the slots: the holders notice at once and stop")
UNREAD = Page("locks.md", "Holders whose token may no longer read these keys stop too")
FILES = Page("agents.md", "only the `data_dir` had them")
JOIN = Page("datacenters.md", "`leave` on both sides, then join again")
MARKER = Page("key-versions.md", "brings back the backup's versions, and adds a marker at which undo stops")
RECORDED = Page("key-versions.md", "A key gets a version when it is created, deleted or expires")
NOT_MIRRORED = Page("key-versions.md", "does not get those of its source")
NOT_BOTH = Page("key-versions.md", "keep no versions, so a prefix can't have both")
BOOTSTRAP = "restored-elsewhere bootstrapped-again clock-was-wrong"
"""After these events the servers form a new cluster."""
RESTORED = f"restored restored-to-moment {BOOTSTRAP}"
COPIED = "prefix-restored imported"
GROUPS = "group-added group-merged"
WITH_GROUP = f"{GROUPS} group-restored restored-beside-group group-consul-snapshot group-etcd-snapshot group-shrunk"
OUTAGES = f"{BOOTSTRAP} upgraded server-restarted servers-killed disk-full agent-restarted agent-killed agent-lost"
"""These events cause an outage, which can exceed a TTL on a busy machine."""
ACCEPTED = (
    ("lease", RESTORED, "{}*", LOST),
    ("consul-lock", RESTORED, "* | [[]]", LOST),
    ("etcd-lock", RESTORED, "{}* | mine", LOST),
    ("lock", RESTORED, "ended: *its session has ended | mine | ended: *", LOST),
    ("lock-next", RESTORED, "runs | *", LOST),
    ("semaphore", RESTORED, "ended: * | ended: *", LOST),
    ("lease", COPIED, "{}*", ENDED),
    ("consul-lock", COPIED, '*"Key":*"ID":*', VALUE),
    ("etcd-lock", COPIED, "* | mine", ENDED),
    ("semaphore", COPIED, "ended: *its slot was deleted*", TAKEN),
    ("semaphore", "program-narrowed", "ended: *may no longer read its slot*", UNREAD),
    ("datacenter", BOOTSTRAP, "*No path to datacenter*", JOIN),
    ("followed-key", BOOTSTRAP, "*No path to datacenter*", JOIN),
    ("consul-lock", "agent-killed agent-lost", "* | [[]]", SAME),
    ("ttl-service", "agent-lost", "*[[]] | refused: *no such name", FILES),
    ("maintenance", "agent-lost", "NODE SERVICE REASON | refused: *no such name | [[]]", FILES),
    ("*", OUTAGES, "*ended: no renewal was answered in time*", EXPIRED),
    ("lock-next", OUTAGES, "*runs | *", EXPIRED),
    ("watch", "overtaken", "lost *coordctl: the cluster was bootstrapped again*", BOOTSTRAPPED),
    ("watch", RESTORED, "lost *coordctl: *", RESET),  # it exits with an error message
    ("etcd-watch", RESTORED, "lost *'canceled': True*", RESET),
    ("etcd-watch", f"{BOOTSTRAP} overtaken", "lost [[][!,]], twice [[]]: *", PASSED),
    ("history", f"{RESTORED} overtaken", "[[]]", RESET),
    ("history", GROUPS, '*"what": "moved"*', MOVED),
    ("versions", RESTORED, f'*"restore"{VERSIONS} | refused: *restore* | * yes 7 90d 4 *', MARKER),
    ("versions", COPIED, f'*"value": "two"*"delete"{VERSIONS} | {{*"gone"* | * yes 7 90d 6 *', RECORDED),
    ("versions", "followed promoted", "refused: *no versions*; to record them*", NOT_MIRRORED),
    ("timeline", "upgraded", "*", LEVEL),
    ("history", "upgraded", "*", LEVEL),
    ("transaction-across-groups", "upgraded", '{ "keys": * | refused: *permission denied* | {"Results":*', ACROSS),
    ("fenced-write-in-group", "upgraded", "refused: *not held under token 1: nothing was written | one", ACROSS),
    ("watch", GROUPS, "lost *coordctl: *", MOVED),
    ("etcd-watch", GROUPS, "lost *'canceled': True*", MOVED),
    ("*", "acl-denies", "right at first, then *", TOKENS),
    ("*", "acl-denies", "lost *", TOKENS),
    ("*", "acl-denies", "ended: *", TOKENS),
    ("process-key", "acl-denies", "refused: *there is no key*", TOKENS),
)
"""A pattern for the feature, the events, a pattern for the observation, and the quotation."""
REFUSALS = (
    *(
        (holders, f"{GROUPS} group-restored", "*test/ stays in dc1: key * belongs to a session or lease*", STAYS)
        for holders in ("process-key*", "lease*", "*lock*", "semaphore*")
    ),
    ("versions", WITH_GROUP, "*have versions, which Raft groups don't keep*", NOT_BOTH),
)
"""The same for events that must be refused, with a pattern for the message. Any other refusal is a failure."""


def _matching(rows: Iterable[tuple[str, str, str, Page]], feature: str, event: str) -> list[tuple[str, Page]]:
    """Return the pattern and the quotation of each row for this feature and event."""
    return [
        (pattern, quotation)
        for features, events, pattern, quotation in rows
        if event in events.split() and fnmatchcase(feature, features)
    ]


def expected_refusal(feature: str, event: str) -> str:
    """Return the pattern for the message with which this event must be refused, or ""."""
    return next((pattern for pattern, _ in _matching(REFUSALS, feature, event)), "")


def page(feature: str, event: str, seen: str) -> str:
    """Return the quotation that documents this observation, or ""."""
    seen = " ".join(seen.split())
    for pattern, quotation in _matching(ACCEPTED, feature, event):
        if fnmatchcase(seen, pattern):
            return f"docs/{quotation.name}: {quotation.words}"
    return ""

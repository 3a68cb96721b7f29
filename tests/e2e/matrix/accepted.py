"""The changed observations and the refusals that are accepted, because the docs describe them."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from tests.e2e.matrix.features import VERSIONS

# The sections of the manual.
AFTER_RESTORE = "backup.md#after-a-restore"
PREFIX_RESTORE = "backup.md#restore-one-key-prefix"
FROM_CONSUL = "from-consul.md#main-differences"
LOCKS = "locks.md#exclusive-locks"
CHANGES = "watches.md#every-change-of-a-key-in-order"
FROM_ETCD = "from-etcd.md#main-differences"
GROUP_DATA = "reference/groups.md#differences-for-clients"
GROUP_FAILURES = "reference/groups.md#failure-modes"
ENABLE_ACLS = "access.md#enable-access-control"
SEMAPHORES = "reference/locks.md#keys-of-semaphores-and-elections"
REPLACE_HOST = "agents.md#rename-replace-or-copy-a-host"
DATACENTER_FAILURES = "reference/datacenters.md#failure-modes"
VERSION_BACKUPS = "key-versions.md#backups-and-mirrors"
RECORDED = "reference/key-versions.md#what-is-recorded"

BOOTSTRAP = "restored-elsewhere bootstrapped-again clock-was-wrong"
"""After these events the servers form a new cluster."""
RESTORED = f"restored restored-to-moment {BOOTSTRAP}"
COPIED = "prefix-restored imported"
GROUPS = "group-added group-merged"
WITH_GROUP = f"{GROUPS} group-restored restored-beside-group group-consul-snapshot group-etcd-snapshot group-shrunk"
OUTAGES = f"{BOOTSTRAP} upgraded server-restarted servers-killed disk-full agent-restarted agent-killed agent-lost"
"""These events cause an outage, which can exceed a TTL on a busy machine."""
ACCEPTED = (
    ("lease", RESTORED, "{}*", AFTER_RESTORE),
    ("consul-lock", RESTORED, "* | [[]]", AFTER_RESTORE),
    ("etcd-lock", RESTORED, "{}* | mine", AFTER_RESTORE),
    ("lock", RESTORED, "ended: *its session has ended | mine | ended: *", AFTER_RESTORE),
    ("lock-next", RESTORED, "runs | *", AFTER_RESTORE),
    ("semaphore", RESTORED, "ended: * | ended: *", AFTER_RESTORE),
    ("lease", COPIED, "{}*", PREFIX_RESTORE),
    ("consul-lock", COPIED, '*"Key":*"ID":*', PREFIX_RESTORE),
    ("etcd-lock", COPIED, "* | mine", PREFIX_RESTORE),
    ("semaphore", COPIED, "ended: *its slot was deleted*", SEMAPHORES),
    ("semaphore", "program-narrowed", "ended: *may no longer read its slot*", SEMAPHORES),
    ("datacenter", BOOTSTRAP, "*No path to datacenter*", DATACENTER_FAILURES),
    ("followed-key", BOOTSTRAP, "*No path to datacenter*", DATACENTER_FAILURES),
    ("consul-lock", "agent-killed agent-lost", "* | [[]]", FROM_CONSUL),
    ("ttl-service", "agent-lost", "*[[]] | refused: *no such name", REPLACE_HOST),
    ("maintenance", "agent-lost", "NODE SERVICE REASON | refused: *no such name | [[]]", REPLACE_HOST),
    ("*", OUTAGES, "*ended: no renewal was answered in time*", LOCKS),
    ("lock-next", OUTAGES, "*runs | *", LOCKS),
    ("watch", "overtaken", "lost *coordctl: the cluster was bootstrapped again*", CHANGES),
    ("watch", RESTORED, "lost *coordctl: *", CHANGES),  # it exits with an error message
    ("etcd-watch", RESTORED, "lost *'canceled': True*", CHANGES),
    ("etcd-watch", f"{BOOTSTRAP} overtaken", "lost [[][!,]], twice [[]]: *", FROM_ETCD),
    ("history", f"{RESTORED} overtaken", "[[]]", CHANGES),
    ("history", GROUPS, '*"what": "moved"*', GROUP_DATA),
    ("versions", RESTORED, f'*"restore"{VERSIONS} | refused: *restore* | * yes 7 90d 4 *', VERSION_BACKUPS),
    ("versions", COPIED, f'*"value": "two"*"delete"{VERSIONS} | {{*"gone"* | * yes 7 90d 6 *', RECORDED),
    ("versions", "followed promoted", "refused: *no versions*; to record them*", VERSION_BACKUPS),
    ("watch", GROUPS, "lost *coordctl: *", GROUP_DATA),
    ("etcd-watch", GROUPS, "lost *'canceled': True*", GROUP_DATA),
    ("*", "acl-denies", "right at first, then *", ENABLE_ACLS),
    ("*", "acl-denies", "lost *", ENABLE_ACLS),
    ("*", "acl-denies", "ended: *", ENABLE_ACLS),
    ("process-key", "acl-denies", "refused: *there is no key*", ENABLE_ACLS),
)
"""A pattern for the feature, the events, a pattern for the observation, and the section of the manual."""
REFUSALS = (
    *(
        (
            holders,
            f"{GROUPS} group-restored",
            "*test/ stays in dc1: key * belongs to a session or lease*",
            GROUP_FAILURES,
        )
        for holders in ("process-key*", "lease*", "*lock*", "semaphore*")
    ),
    ("versions", WITH_GROUP, "*have versions, which Raft groups don't keep*", VERSION_BACKUPS),
)
"""The same for events that must be refused, with a pattern for the message. Any other refusal is a failure."""


def _matching(rows: Iterable[tuple[str, str, str, str]], feature: str, event: str) -> list[tuple[str, str]]:
    """Return the pattern and the section of each row for this feature and event."""
    return [
        (pattern, section)
        for features, events, pattern, section in rows
        if event in events.split() and fnmatchcase(feature, features)
    ]


def expected_refusal(feature: str, event: str) -> str:
    """Return the pattern for the message with which this event must be refused, or ""."""
    return next((pattern for pattern, _ in _matching(REFUSALS, feature, event)), "")


def page(feature: str, event: str, seen: str) -> str:
    """Return the section that documents this observation, or ""."""
    seen = " ".join(seen.split())
    for pattern, section in _matching(ACCEPTED, feature, event):
        if fnmatchcase(seen, pattern):
            return f"docs/{section}"
    return ""

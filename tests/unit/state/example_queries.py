"""One example of every kind of query, for the tests that check all kinds.

A new query needs only an entry here. Each such test can list variants that fit its own data, and gets the
examples of the other kinds from `with_examples`.
"""

from collections.abc import Collection, Iterable

from coordd.messages import acl_query, groups, key_quotas, key_versions, keyspace, mirror, two_phase
from coordd.messages import command as c
from coordd.messages import prepared_query as p
from coordd.messages import query as q
from coordd.messages.autopilot import GetAutopilot
from coordd.messages.event import ListEvents
from coordd.messages.largest_prefixes import GetLargestPrefixes
from coordd.messages.lock import GetLockGraph, ListSessionLocks
from coordd.messages.server_health import GetServerStatuses
from coordd.messages.timeline import ListTimeline
from coordd.messages.usage import GetUsage

QUERIES: dict[type, q.Query] = {
    type(query): query
    for query in (
        q.KvGet("other/a"),
        q.KvList(""),
        q.ListNodes(),
        q.NodeCatalog("n1"),
        q.ListServices(),
        q.ServiceHealth("web"),
        q.ListInstances(),
        q.ListChecks(),
        q.ListCoordinates(),
        q.ListSessions(),
        q.ListLocks(),
        q.ListLocks(keys=True, semaphores=True),
        ListSessionLocks("session1"),
        GetLockGraph(),
        q.ListPolicies(),
        q.ListTokens(),
        q.ResolveToken(),
        q.ReadTransaction((c.Step(look=c.Look("key", "other/a")),)),
        p.ListPreparedQueries(),
        p.FindPreparedQuery("some"),
        ListEvents(),
        acl_query.ListRoles(),
        acl_query.OwnToken(),
        acl_query.ExplainTokens(),
        acl_query.ListAuthMethods(),
        acl_query.ListBindingRules(),
        GetAutopilot(),
        GetUsage(),
        keyspace.KvRead(keyspace.ReadRange("other/a")),
        keyspace.ListKvEvents("other/new"),
        keyspace.GetHistory(),
        mirror.ReadCopy("other/", mirror.CopiedTo()),
        mirror.ListCopies(),
        mirror.ListAside("other/"),
        ListTimeline(),
        groups.ListGroups(),
        GetServerStatuses(),
        two_phase.ListIntents(),
        q.ReadPart(()),
        key_versions.ListVersions("other/a"),
        key_versions.ListVersionedPrefixes(),
        GetLargestPrefixes(),
        key_quotas.ListQuotas(),
    )
}
INTERNAL_QUERIES = {two_phase.ListIntents, q.ReadPart}
ACL_QUERIES = {acl_query.ExplainTokens, acl_query.ListRoles, acl_query.ListAuthMethods, acl_query.ListBindingRules}
KEYSPACE_QUERIES = {keyspace.KvRead, keyspace.ListKvEvents, keyspace.GetHistory, mirror.ReadCopy, mirror.ListAside}
QUERIES_WITH_PERMISSION = (
    {q.KvGet, key_versions.ListVersions, GetAutopilot, GetLargestPrefixes, GetUsage, q.ListPolicies, q.ListTokens}
    | KEYSPACE_QUERIES
    | ACL_QUERIES
)
"""Queries that are denied without a permission. The others omit the rows that the token may not read."""
OPEN_QUERIES = {q.ResolveToken, acl_query.OwnToken, p.FindPreparedQuery, groups.ListGroups, GetServerStatuses}
"""Queries that need no permission and are not filtered."""


def with_examples(variants: Iterable[q.Query], without: Collection[type] = ()) -> list[q.Query]:
    """Return the variants, and the example of each kind that has no variant and is not in `without`."""
    queries = list(variants)
    covered = {*map(type, queries), *without}
    return queries + [query for kind, query in QUERIES.items() if kind not in covered]

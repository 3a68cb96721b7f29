"""The sizes that a prepared query may have.

The replicated state applies them, so changing one needs a feature level. Agents and the leader check
them first, so that they never render a template that can't be stored.
"""

from coordd import limits
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.refusals import Invalid, Refused
from coordd.messages.validation import map_refusal, name_refusal, text_refusal


def size_refusal(query: PreparedQuery) -> Refused | None:
    """Return why the query can't be stored, or None."""
    length, values = limits.PREPARED_QUERY_STRING.size, limits.PREPARED_QUERY_LIST.size
    lists = query.tags, query.ignore_checks, query.datacenters
    longest = max(query.near, query.ttl, query.regexp, *(max(texts, key=len, default="") for texts in lists), key=len)
    return (
        (name_refusal("prepared query name", query.name) if query.name else None)
        or name_refusal("service name", query.service, length=length)
        or text_refusal("a text of the prepared query", longest, length)
        or (Refused(Invalid.QUERY_LIST_TOO_LONG, values) if max(map(len, lists)) > values else None)
        or map_refusal(query.node_meta)
        or map_refusal(query.service_meta)
    )

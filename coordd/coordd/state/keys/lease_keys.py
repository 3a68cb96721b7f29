"""Authorizes `KvRead`. As in etcd, listing a lease's keys requires access only to the attached keys.

Those keys are checked while the query runs, on its snapshot and within its budget.
"""

from coordd.access.authorizer import Authorizer
from coordd.messages.keyspace import KvOutcome, KvRead, ReadRange, is_lease
from coordd.state.access.permissions import Permissions, key_operation
from coordd.state.access.scopes import see
from coordd.state.keys import etcd_operations
from coordd.state.keys.mvcc_reads import attached_keys
from coordd.state.locks import owners
from coordd.state.rows import Rows


def needs(rows: Rows, query: KvRead) -> Permissions:
    return key_operation(rows, query) if _listing(query) is None else ()


def scope(query: KvRead) -> Permissions:
    """Return the permissions without which a token shares neither the result nor its index with other tokens."""
    return () if _listing(query) is None else (see("key"),)


def read(rows: Rows, query: KvRead, authorizer: Authorizer, accessor: str) -> KvOutcome:
    """Run the query. Raises: DeniedError if it lists a lease with a hidden key. That key may be outside
    the range, because varying the bounds would otherwise reveal its name."""
    if (listing := _listing(query)) is not None:
        (whole_range,) = key_operation(rows, query)
        if not whole_range.granted(authorizer) and not _may_list(rows, listing, authorizer):
            whole_range.require(authorizer)
    return etcd_operations.read(rows, query, authorizer, accessor)


def _may_list(rows: Rows, listing: ReadRange, authorizer: Authorizer) -> bool:
    keys = attached_keys(rows, listing.lease, listing.revision)
    return owners.may_look_up(rows, authorizer, "") and all(authorizer.allows("key", key, "read") for key in keys)


def _listing(query: KvRead) -> ReadRange | None:
    """Return the query's range if it only lists the keys of a lease."""
    part = query.operation
    if type(part) is ReadRange and part.keys_only and part.by == "key" and is_lease(part.lease):
        return part
    return None

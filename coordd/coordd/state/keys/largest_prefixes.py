"""Finds the top-level prefixes whose keys take the most space, for the status of a full disk."""

from collections import Counter
from contextlib import closing
from itertools import groupby
from operator import itemgetter

from coordd.access.authorizer import Authorizer
from coordd.messages.largest_prefixes import GetLargestPrefixes, LargestPrefixes
from coordd.state.keys.quotas import SIZE_SQL
from coordd.state.rows import Rows

_LISTED = 3
_PREFIX_SQL = "CASE instr(substr(key, 2), '/') WHEN 0 THEN '' ELSE substr(key, 1, instr(substr(key, 2), '/') + 1) END"


def listed(rows: Rows, query: GetLargestPrefixes, authorizer: Authorizer, accessor: str) -> LargestPrefixes:
    """Scan all keys in order, so that the memory doesn't grow with the number of prefixes."""
    rows.flush()
    sizes = Counter[str]()
    with closing(rows.kv.iterate(f"SELECT {_PREFIX_SQL}, {SIZE_SQL} FROM kv ORDER BY key", ())) as keys:  # noqa: S608
        for prefix, group in groupby(keys, itemgetter(0)):
            sizes[prefix] += sum(size for _, size in group)
            if len(sizes) > _LISTED + 1:  # only "" can occur again, so it stays
                del sizes[min(filter(None, sizes), key=sizes.__getitem__)]
    return LargestPrefixes(tuple(sizes.most_common(_LISTED)))

"""The former secrets of etcd users, from feature level 19 on.

An etcd user's secret derives from its password, and a keepalive stream carries the secret with which
it was opened. In etcd, such a stream outlasts a password change, and `etcdctl lock` would not stop its
command if the stream failed. So a former secret still renews the leases that its user had at the
change. It is no token, and can do nothing else.

Archives don't contain these secrets, because a restore ends all leases.
"""

from coordd.access.builtin import ETCD_USER
from coordd.messages import levels
from coordd.messages.keyspace import is_lease
from coordd.state.access.permissions import has_expired
from coordd.state.access.schema import FormerSecretRow, TokenRow
from coordd.state.rows import Rows
from coordd.state.topics import token_topic

_MAX_PER_USER = 64


def record_change(rows: Rows, old: TokenRow, new: TokenRow) -> None:
    """Keep the secret of an etcd user if it has just been replaced."""
    if rows.feature_level < levels.FORMER_PASSWORDS or old.secret_sha256 == new.secret_sha256:
        return
    if (details := rows.token_details.get(old.accessor)) is not None and details.method == ETCD_USER:
        rows.former_secrets.delete(new.secret_sha256)
        drop(rows, old.accessor, keep=_MAX_PER_USER - 1)
        rows.former_secrets.put(FormerSecretRow(old.secret_sha256, old.accessor, rows.index))


def drop(rows: Rows, accessor: str, keep: int = 0) -> None:
    """Delete the former secrets of a token, except the newest `keep`."""
    if rows.former_secrets.count:
        which = "WHERE accessor = ? ORDER BY replaced DESC LIMIT -1 OFFSET ?"
        for row in rows.former_secrets.select(which, (accessor, keep)):
            rows.former_secrets.delete(row.secret_sha256)


def may_renew(rows: Rows, secret: str, session: str, date: int) -> bool:
    """Return whether a former secret may renew this session at `date`, in Unix nanoseconds. It may try a
    lease that is gone, because a denial would end the stream that renews the user's other leases."""
    former = rows.former_secrets.get(token_topic(secret)[1]) if rows.former_secrets.count else None
    if former is None or not is_lease(session) or has_expired(rows, former.accessor, date):
        return False
    if (lease := rows.sessions.get(session)) is None:
        return True
    owner = rows.session_owners.get(session)
    return owner is not None and owner.accessor == former.accessor and lease.create_index < former.replaced

"""Maps errors to etcd's status codes and messages. Clients match on both."""

from typing import NamedTuple

from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    NoLeaderError,
    NotFoundError,
    NotLeaderError,
    RequestError,
    TimedOutError,
)
from coordd_agent.internal_errors import to_client_error
from coordd_agent.limits import record_refusal

CANCELLED, UNKNOWN, INVALID, TIMED_OUT, NOT_FOUND, EXISTS, DENIED, EXHAUSTED, PRECONDITION = 1, 2, 3, 4, 5, 6, 7, 8, 9
OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, UNAUTHENTICATED = 11, 12, 13, 14, 16


_HTTP_STATUS = {
    1: 408,
    2: 500,
    3: 400,
    4: 504,
    5: 404,
    6: 409,
    7: 403,
    8: 429,
    9: 412,
    11: 400,
    12: 501,
    13: 500,
    14: 503,
    16: 401,
}


class EtcdError(Exception):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class ReconnectError(EtcdError):
    """Ends a stream with the only status after which clients open a new one and resume."""

    def __init__(self, text: str) -> None:
        super().__init__(UNAVAILABLE, text)


class _ErrorTemplate(NamedTuple):
    """An error with a fixed text. Call it to get an exception: each one needs its own traceback."""

    code: int
    text: str

    def __call__(self) -> EtcdError:
        return EtcdError(self.code, self.text)


COMPACTED = _ErrorTemplate(OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE = _ErrorTemplate(OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
EMPTY_KEY = _ErrorTemplate(INVALID, "etcdserver: key is not provided")
LEASE_NOT_FOUND = _ErrorTemplate(NOT_FOUND, "etcdserver: requested lease not found")
TTL_TOO_LARGE = _ErrorTemplate(OUT_OF_RANGE, "etcdserver: too large lease TTL")
_PERMISSION_DENIED = _ErrorTemplate(DENIED, "etcdserver: permission denied")
NO_LEADER = _ErrorTemplate(UNAVAILABLE, "etcdserver: no leader")
TOO_MANY_REQUESTS = _ErrorTemplate(EXHAUSTED, "etcdserver: too many requests")
REQUEST_TOO_LARGE = _ErrorTemplate(INVALID, "etcdserver: request is too large")
NO_USER = _ErrorTemplate(INVALID, "etcdserver: user name is empty")
WRONG_PASSWORD = _ErrorTemplate(INVALID, "etcdserver: authentication failed, invalid user ID or password")
BAD_TOKEN = _ErrorTemplate(UNAUTHENTICATED, "etcdserver: invalid auth token")
_BY_CODE = {"compacted": COMPACTED, "future": FUTURE}
_BY_TEXT = (
    ("duplicate key in a transaction", _ErrorTemplate(INVALID, "etcdserver: duplicate key given in txn request")),
    ("operations or comparisons", _ErrorTemplate(INVALID, "etcdserver: too many operations in txn request")),
    ("it has neither value nor lease", _ErrorTemplate(INVALID, "etcdserver: key not found")),
    ("lease '", LEASE_NOT_FOUND),
    ("a session's TTL is", TTL_TOO_LARGE),
    ("a value has at most", REQUEST_TOO_LARGE),
    ("the command has", REQUEST_TOO_LARGE),
)
"""State machine errors (`coordd/state/keys/etcd_operations.py`), matched by substring. They have no
error codes, because only this API would use them."""
_LIMITS = (
    ("a key has 1 to", "key_size", ""),
    ("a value has at most", "request_bytes", ""),
    ("the command has", "request_bytes", ""),
    ("too many operations in txn", "txn_operations", ""),
    ("operations and comparisons in all", "txn_operations", ""),
    ("transactions inside each other", "txn_depth", ""),
    ("the ranges of a transaction have", "txn_ranges", ""),
    ("MiB would be compared", "txn_compared_bytes", ""),
    ("the transaction is done, but", "txn_response", ""),
    ("delete them in smaller parts", "deleted_keys", ""),
    ("change them in smaller parts", "replaced_bytes", ""),
    ("the previous values have", "previous_values", "coordctl operator history on --keep-mib"),
    ("keys already; release some", "lease_keys", ""),
    ("too many sessions;", "leases", ""),
    ("a session's TTL is", "lease_ttl", ""),
    (TTL_TOO_LARGE.text, "lease_ttl", ""),
)
"""Limit violations: a substring of the error, the limit's name, and the setting that raises the
limit."""
_KINDS: tuple[tuple[type[CoorddError], int], ...] = (
    (NotFoundError, NOT_FOUND),
    (InvalidError, INVALID),
    (ConflictError, PRECONDITION),
    (BusyError, EXHAUSTED),
)


def to_etcd_error(error: CoorddError) -> EtcdError:
    """Convert an error to etcd's. Clients retry `UNAVAILABLE` at another endpoint. If the request
    may have taken effect, the message says so."""
    if isinstance(error, RequestError) and (template := _BY_CODE.get(error.code)) is not None:
        return template()
    if isinstance(error, DeniedError):
        return BAD_TOKEN() if "token not found" in error.text else _PERMISSION_DENIED()
    if isinstance(error, NoLeaderError | NotLeaderError):
        return NO_LEADER()
    if isinstance(error, TimedOutError):
        return EtcdError(UNAVAILABLE, "etcdserver: request timed out")
    text = error.text if isinstance(error, RequestError) else str(error)
    if (template := next((known for substring, known in _BY_TEXT if substring in text), None)) is not None:
        return template()
    return EtcdError(next((code for kind, code in _KINDS if isinstance(error, kind)), UNAVAILABLE), f"coordd: {text}")


def status_of(error: Exception) -> EtcdError:
    """Return etcd's error for any exception of a method."""
    return error if isinstance(error, EtcdError) else to_etcd_error(to_client_error(error))


def record_limit(error: Exception) -> None:
    """Log and count the error if it reports an exceeded size or count limit."""
    if isinstance(error, InvalidError | BusyError | EtcdError):
        for substring, limit, setting in _LIMITS:
            if (
                substring in error.text and error.text.count("'") < 2
            ):  # two quotes mean a quoted key, which no limit error contains
                record_refusal(limit, error.text, setting=setting)
                return


def http_status(error: EtcdError) -> int:
    """Return the JSON gateway's HTTP status for an error."""
    return _HTTP_STATUS.get(error.code, 500)


def is_denial(error: EtcdError) -> bool:
    return error.code in (DENIED, UNAUTHENTICATED) or error.text in (NO_USER.text, WRONG_PASSWORD.text)

"""Maps `coordd.errors` to HTTP errors whose messages begin like Consul's. Where Consul returns 500
for an error that a client can act on, the status is more specific."""

from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    NoLeaderError,
    NoPathError,
    NotFoundError,
    NotLeaderError,
    RequestError,
)
from coordd.quotas import OverShareError
from coordd_agent.httpserver.errors import UNKNOWN_TOKEN, HttpError

_STATUS: tuple[tuple[type[CoorddError], int], ...] = (
    (OverShareError, 429),
    (DeniedError, 403),
    (NotFoundError, 404),
    (InvalidError, 400),
    (ConflictError, 409),
    (BusyError, 503),
)


def from_request_error(error: CoorddError) -> HttpError:
    """Errors that are not in the table become a 500: no leader, no answer in time, an unknown
    outcome."""
    text = error.text if isinstance(error, RequestError) else str(error)
    if isinstance(error, DeniedError):
        text = UNKNOWN_TOKEN if "token not found" in text else text[:1].upper() + text[1:]
    elif isinstance(error, NoLeaderError | NotLeaderError):
        text = "No cluster leader"
    elif isinstance(error, NoPathError):
        text = "No path to datacenter"
    return HttpError(next((status for kind, status in _STATUS if isinstance(error, kind)), 500), text)

"""Counts and times the requests of Consul's and etcd's API, by route.

    CONSUL_REQUESTS["GET /v1/kv/{key*}"].record(200, 0.0012)

A route comes from the table of endpoints or methods, and never from a request, so the number of
series is bounded.
"""

from bisect import bisect_left
from collections import defaultdict

from coordd.messages.metrics_history import Histogram

OTHER = "other"
"""The route of requests that match no endpoint, or are rejected before they are routed."""
CLIENT_CLOSED = 499
"""The HTTP status, as in nginx, of a request that was cancelled because its client disconnected."""
BOUNDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)

_GRPC_CODES = (
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
)
"""The names of gRPC's status codes, as in etcd's label `grpc_code`."""
_FAILURES = frozenset({"Unknown", "DeadlineExceeded", "Internal", "Unavailable", "DataLoss", "500", "503", "504"})


class RouteStats:
    __slots__ = ("_buckets", "_codes", "_seconds")

    def __init__(self) -> None:
        self._codes: defaultdict[int, int] = defaultdict(int)
        self._buckets = [0] * (len(BOUNDS) + 1)
        self._seconds = 0.0

    def record(self, code: int, seconds: float | None) -> None:
        """Count a request with its HTTP or gRPC status. `seconds` is None for a stream or a request
        that blocks on purpose."""
        self._codes[code] += 1
        if seconds is not None:
            self._buckets[bisect_left(BOUNDS, seconds)] += 1
            self._seconds += seconds

    @property
    def requests(self) -> dict[str, int]:
        """The number of requests by the name of their status."""
        return {
            _GRPC_CODES[code] if code < len(_GRPC_CODES) else str(code): count
            for code, count in sorted(self._codes.items())
        }

    @property
    def errors(self) -> int:
        """The number of requests whose status reports a failure of the service."""
        return sum(count for code, count in self.requests.items() if code in _FAILURES)

    @property
    def durations(self) -> Histogram:
        return Histogram(BOUNDS, tuple(self._buckets), self._seconds)


CONSUL_REQUESTS: defaultdict[str, RouteStats] = defaultdict(RouteStats)
"""By method and path template."""
ETCD_REQUESTS: defaultdict[str, RouteStats] = defaultdict(RouteStats)
"""By the full name of the gRPC method. Requests to the JSON gateway are included."""

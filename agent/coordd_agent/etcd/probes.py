"""Serves `/health`, `/livez` and `/readyz` on the etcd port. They require no token or client
certificate, because kubelet has none."""

from dataclasses import dataclass
from urllib.parse import parse_qs

from coordd_agent.etcd.caller import Backend
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.httpserver.reply import TEXT, PendingReply, Reply, plain
from coordd_agent.httpserver.request import Incoming

_SERIALIZABLE, _LINEARIZABLE = "serializable_read", "linearizable_read"
_CHECKS: dict[str, tuple[str, ...]] = {
    "/health": (_SERIALIZABLE, _LINEARIZABLE),
    "/readyz": (_SERIALIZABLE, _LINEARIZABLE),
    "/readyz/serializable_read": (_SERIALIZABLE,),
    "/readyz/linearizable_read": (_LINEARIZABLE,),
    # An agent stores no data and is never a learner, and restarting it would not fix unreachable
    # servers.
    "/readyz/data_corruption": (),
    "/readyz/non_learner": (),
    "/livez": (),
    "/livez/serializable_read": (),
}
"""The checks that each path runs."""
_NO_CERTIFICATE = (
    "a client certificate signed by http.tls.client_ca_file is required, except for /health, /livez and /readyz"
)


@dataclass(frozen=True)
class Probes:
    """Answers probes, and passes everything else on. Implements `http.connection.protocol.Handler`."""

    cluster: Backend
    fallback: Handler | None
    """Handles all other requests. If None, they are rejected because the client has no
    certificate."""

    def answer(self, incoming: Incoming) -> PendingReply:
        path = incoming.path.decode("latin-1")
        if path in _CHECKS and incoming.method in ("GET", "HEAD") and incoming.crowded is None:
            return self._answer(path, parse_qs(incoming.query.decode("latin-1"), keep_blank_values=True))
        if self.fallback is not None:
            return self.fallback.answer(incoming)
        incoming.keep_alive = False
        return plain(403, _NO_CERTIFICATE)

    async def _answer(self, path: str, query: dict[str, list[str]]) -> Reply:
        checks = [check for check in _CHECKS[path] if check not in query.get("exclude", ())]
        if "true" in query.get("serializable", ()):
            checks = [check for check in checks if check != _LINEARIZABLE]
        failures = [f"[-]{check} failed: {reason}\n" for check in checks if (reason := await self._failure(check))]
        if path == "/health":
            text = '{"health":"%s"}' % ("false" if failures else "true")
        elif failures:
            text = "".join(failures)
        else:
            name = path[1:].partition("/")[2] or "serving"
            text = f"[+]{name} ok\nok\n" if "verbose" in query else "ok\n"
        headers = {"Content-Type": TEXT, "X-Content-Type-Options": "nosniff"}
        return Reply(503 if failures else 200, text.encode(), headers)

    async def _failure(self, check: str) -> str:
        """Return why a check fails, or "" if it passes."""
        if check == _SERIALIZABLE:
            return "" if self.cluster.connected() else "the agent reaches no server"
        if not await self.cluster.health.has_leader():
            return "the agent reaches no leader"
        return "the cluster has not enabled the watch history yet" if self.cluster.health.is_starting else ""

    def body_limit(self, incoming: Incoming) -> int:
        return self.fallback.body_limit(incoming) if self.fallback is not None else 0

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return self.fallback.refuse_body(incoming, size) if self.fallback is not None else plain(403, _NO_CERTIFICATE)

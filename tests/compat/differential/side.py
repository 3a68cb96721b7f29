"""Sends requests to coordd or Consul, and normalizes the responses for comparison."""

import http.client
import json
import re
import uuid
from contextlib import suppress
from typing import Any, NamedTuple

from tests.compat.clients.plugins.coordctl_dev import remove_all
from tests.compat.differential.dns_queries import ask
from tests.compat.differential.named import in_any_order, named
from tests.compat.differential.programs import MANAGEMENT, Ports
from tests.compat.differential.steps import Step
from tests.support.waiting import TIMEOUT_S

__all__ = ["Answer", "Side"]


_ID = re.compile(r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b")
_INDEX_IN_TEXT = re.compile(r"(?<=modify )index \d+")
_ALL_PERMISSIONS = (("X-Consul-Token", MANAGEMENT),)
_OF_ACL = {
    "binding-rules": "binding-rule",
    "auth-methods": "auth-method",
    "tokens": "token",
    "roles": "role",
    "policies": "policy",
}
_BUILT_IN = "00000000-0000-0000-0000-"
"""The prefix of the ids of built-in records."""
_OK, _CONFLICT = 200, 409
_UNLIKE = frozenset(("Hash", "CreateTime", "ContentHash", "ExpirationTime", "SecretID"))
"""For these fields, the comparison only distinguishes empty, hidden and set."""
_HIDDEN = "<hidden>"
_HEADERS = (
    "Content-Type",
    "X-Consul-KnownLeader",
    "X-Consul-Translate-Addresses",
    "X-Consul-Reason",
    "Location",
    "Allow",
)


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    index: str
    """How X-Consul-Index compares with that of the previous identical request."""
    body: Any
    """JSON, or text."""


class Side:
    """A client of one server and its agent. Call `empty` before each sequence of steps."""

    def __init__(self, name: str, ports: Ports) -> None:
        self.name = name
        self._dns_port = ports[1]
        self._connection = http.client.HTTPConnection("127.0.0.1", ports[0], timeout=TIMEOUT_S)
        self._kept: dict[str, str] = {}
        self._given: set[str] = set()
        """Ids that the steps contain, which are equal on both sides."""
        self._ids: dict[str, str] = {}
        self._indexes: dict[str, tuple[int, bytes]] = {}
        self._index = 0
        self._own: dict[str, str] = {}
        config = self._managed("GET", "agent/self")["Config"]
        self._own = {config["NodeName"]: "<node>", config["NodeID"]: "<node id>"}
        self._first_index = self._own_index() + 1
        self._with_acl = self._send(Step("GET", "acl/token/self", headers=_ALL_PERMISSIONS))[0] == _OK
        if self._with_acl:
            self._own[self._managed("GET", "acl/token/self")["AccessorID"]] = "<management>"

    def ask(self, step: Step) -> Answer:
        if step.method == "DNS":
            compared = ask(self._dns_port, self._filled(step.path), step.body, self._filled("{node}"))
            return Answer(0, {}, "", self._masked(step, compared))
        self._given.update(_ID.findall(str(step)))
        status, headers, raw = self._send(step)
        text = raw.decode(errors="backslashreplace")
        try:
            body = json.loads(text, object_hook=_without_version)
        except ValueError:
            body = text
        if step.path.startswith("acl/policies") and isinstance(body, list):  # Consul 1.8 lacks this policy
            body = [policy for policy in body if policy["Name"] != "builtin/global-read-only"]
        if step.keep and isinstance(body, dict):
            self._kept[step.keep] = str(body.get("ID") or body.get("AccessorID", ""))
        self._index = max(_indexes_in(body), default=0) or self._index
        if step.only_names:
            shown = in_any_order(self._masked(step, named(body))) if status in (_OK, _CONFLICT) else ""
            return Answer(status, {}, "", shown)
        compared = {name: _ID.sub(self._name_of, headers[name]) for name in _HEADERS if name in headers}
        shown = self._masked(step, body)
        return Answer(
            status,
            compared,
            self._moved(step, headers.get("X-Consul-Index"), raw),
            in_any_order(shown) if step.unordered else shown,
        )

    def empty(self) -> None:
        """Delete what earlier steps have created, and forget their ids and indexes."""
        self._kept = {"run": str(uuid.uuid4())}
        self._ids, self._indexes, self._index = {}, {}, 0
        self._first_index = self._own_index() + 1
        remove_all(self._managed, next(iter(self._own)))
        if self._with_acl:
            self._empty_acl()

    def own_node_changed(self) -> bool:
        """Return whether the server's own node has changed since `empty`."""
        return self._own_index() >= self._first_index

    def first_compared_index(self, step: Step) -> int:
        """Lower indexes in the step's response only show how the server's own node was registered."""
        return self._first_index

    def _own_index(self) -> int:
        node = self._managed("GET", "catalog/node/{node}")["Node"]
        checks = [check for check in self._managed("GET", "health/node/{node}") if check["CheckID"] == "serfHealth"]
        return max(_indexes_in([node, checks]))

    def _empty_acl(self) -> None:
        for many, kind in _OF_ACL.items():
            for record in self._managed("GET", f"acl/{many}"):
                name = record.get("AccessorID") or record.get("ID") or record["Name"]
                if name not in self._own and not name.startswith(_BUILT_IN):
                    self._managed("DELETE", f"acl/{kind}/{name}")
        self._managed("PUT", f"acl/token/{_BUILT_IN}000000000002", {"Description": "Anonymous Token"})

    def _managed(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request with the management token, and return the decoded response, or None if it is not JSON."""
        step = Step(method, path, body, headers=_ALL_PERMISSIONS)
        status, _, raw = self._send(step)
        answer = raw if status else self._send(step)[2]  # the connection may have been idle for too long
        with suppress(ValueError):
            return json.loads(answer)

    def _send(self, step: Step) -> tuple[int, http.client.HTTPMessage, bytes]:
        body = step.body if isinstance(step.body, bytes | None) else json.dumps(self._filled(step.body)).encode()
        try:
            self._connection.request(step.method, f"/v1/{self._filled(step.path)}", body, dict(step.headers))
            reply = self._connection.getresponse()
            return reply.status, reply.headers, reply.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            return 0, http.client.HTTPMessage(), f"no answer: {error!r}".encode()

    def _filled(self, value: Any) -> Any:
        if value == "{index}":
            return self._index
        if isinstance(value, str):
            for name, kept in self._kept.items():
                value = value.replace(f"{{{name}}}", kept)
            return value.replace("{node}", next(iter(self._own), "")).replace("{index}", str(self._index))
        if isinstance(value, dict):
            filled = {self._filled(key): self._filled(part) for key, part in value.items()}
            return filled | {"Rules": json.dumps(filled["Rules"])} if isinstance(filled.get("Rules"), dict) else filled
        return [self._filled(part) for part in value] if isinstance(value, list) else value

    def _moved(self, step: Step, header: str | None, raw: bytes) -> str:
        if step.settles:
            return "not compared"
        if header is None or not header.isdecimal():
            return f"{header}"
        now = int(header)
        before, answer = self._indexes.get(step.path, (None, b""))
        self._indexes[step.path] = now, raw
        if now == 0 or before is None:
            return "0" if now == 0 else "some"
        if now == before:
            return "as before" if raw == answer else "as before, with another answer"
        return "higher" if now > before else "lower"

    def _masked(self, step: Step, body: Any) -> Any:
        """Replace ids by their order of appearance, and indexes by their rank in the response, unless it `settles`."""
        indexes = sorted(set(_indexes_in(body)) - {0})
        first = self.first_compared_index(step)
        later = [] if step.settles else [index for index in indexes if index >= first]
        names = dict.fromkeys(indexes, "<index>") | {index: f"<index {at}>" for at, index in enumerate(later)}
        return self._mask(body, names)

    def _mask(self, value: Any, indexes: dict[int, str], key: str = "") -> Any:
        if isinstance(value, dict):
            return {self._mask(name, {}): self._mask(part, indexes, name) for name, part in value.items()}
        if isinstance(value, list):
            parts = [self._mask(part, indexes) for part in value]
            ids = [_id_of(part) for part in parts]
            has_random_ids = all(ids) and any(id_.startswith("<") for id_ in ids)
            if key == "Nodes":  # of a prepared query
                return sorted(parts, key=str)
            return sorted(parts, key=_id_of) if has_random_ids else parts
        if key in _UNLIKE and value not in ("", _HIDDEN):
            return f"<{key}>"
        if isinstance(value, str):
            text = _INDEX_IN_TEXT.sub("index <index>", value)
            return _ID.sub(self._name_of, text) if value not in self._own else self._own[value]
        return indexes.get(value, value) if _is_index(key) and isinstance(value, int) else value

    def _name_of(self, match: re.Match[str]) -> str:
        if match[0] in self._given or match[0].startswith(_BUILT_IN):
            return match[0]
        return self._ids.setdefault(match[0], f"<id {len(self._ids):03}>")


def _without_version(fields: dict[str, Any]) -> dict[str, Any]:
    """Drop the node metadata that Consul 1.8 lacks."""
    return {name: value for name, value in fields.items() if name != "consul-version"}


def _is_index(name: str) -> bool:
    return name.endswith("Index") and name != "OpIndex"


def _id_of(part: Any) -> str:
    return str(part.get("AccessorID") or part.get("ID") or "") if isinstance(part, dict) else ""


def _indexes_in(value: Any) -> list[int]:
    if isinstance(value, list):
        return [index for part in value for index in _indexes_in(part)]
    if not isinstance(value, dict):
        return []
    own = [part for name, part in value.items() if _is_index(name) and isinstance(part, int)]
    return own + [index for part in value.values() for index in _indexes_in(part)]

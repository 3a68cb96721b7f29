"""Builds HTTP replies with Consul's headers."""

import gzip as gzip_module
import re
from collections.abc import AsyncIterable, Mapping

from coordd.messages.client import Consistency, ReadResult
from coordd_agent.consul.endpoint import Answer
from coordd_agent.httpserver import slices
from coordd_agent.httpserver.reply import Reply

MIN_GZIP_BYTES = 1400
"""Bodies that are smaller are not compressed: they would not get much smaller."""
INDEX = "X-Consul-Index"
FAILED_READ_HEADERS = {INDEX: "1", "X-Consul-KnownLeader": "false", "X-Consul-LastContact": "0"}
"""Headers of a read that has failed."""
LEVELS: dict[Consistency, str] = {"default": "leader", "consistent": "consistent", "stale": "stale"}
"""Consul's name of each consistency level."""
_GZIP = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)
"""Finds `gzip` in `Accept-Encoding`, unless `q=0` rules it out."""


def takes_gzip(headers: Mapping[str, str]) -> bool:
    return "accept-encoding" in headers and bool(_GZIP.search(headers["accept-encoding"]))


def from_answer(answer: Answer, extra_headers: Mapping[str, str], *, pretty: bool = False, gzip: bool = False) -> Reply:
    body = answer.body
    if not isinstance(body, bytes | AsyncIterable):
        body = slices.encode(body, pretty=pretty)
    headers = {**extra_headers, **answer.headers}
    if answer.content_type and (body or answer.content_type != "application/json"):
        headers["Content-Type"] = answer.content_type
        headers["X-Content-Type-Options"] = "nosniff"
    if gzip and isinstance(body, bytes) and len(body) >= MIN_GZIP_BYTES:
        body = gzip_module.compress(body, 1, mtime=0)
        headers["Content-Encoding"] = "gzip"
    return Reply(answer.status, body, headers, answer.error_reason)


def query_meta_headers(result: ReadResult, consistency: Consistency, token: str) -> dict[str, str]:
    headers = {
        INDEX: str(max(1, result.index)),
        "X-Consul-KnownLeader": "true" if result.known_leader else "false",
        "X-Consul-LastContact": str(max(0, result.age_ms)),
        "X-Consul-Effective-Consistency": LEVELS[consistency],
        "X-Consul-Query-Backend": "blocking-query",
    }
    return headers | acl_filter_headers(result.filtered, token)


def acl_filter_headers(filtered: bool, token: str) -> dict[str, str]:
    """Return the header that reports ACL-filtered results. Only clients that sent a token get
    it."""
    return {"X-Consul-Results-Filtered-By-ACLs": "true"} if filtered and token else {}

"""The conditions of an HTTP check: how they judge a response, and how each front end reads them."""

import asyncio
import gzip
import json
import re
import shlex
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import InvalidError
from coordd.messages.check import CheckSpec
from coordd.services.check_kinds import CONDITIONS, find_error
from coordd.settings.passwords import mask_text
from coordd_agent.checks.http import http
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import Outcome, run_once
from coordd_agent.services.consul_checks import ConsulCheck, Definition, definition_text, to_check
from coordd_agent.services.consul_json import decode
from coordd_agent.services.services_files import read_files
from tests.support.check_targets import Handler, answering, listening, saying

NETWORK = Network(allow_link_local=False)
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
SEARCHED = 64 * 1024


@pytest.fixture(autouse=True)
def _no_body_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.checks.http.BODY_S", 60.0)


async def check(handler: Handler, user: str = "", **settings: Any) -> Outcome:
    """Run a check against this handler, and return the result as the agent publishes it."""
    async with listening(handler) as port:
        spec = CheckSpec(http=f"http://{user}127.0.0.1:{port}/", **{"timeout_ms": 240_000, **settings})
        return await run_once(spec, partial(http, spec, NETWORK))


def streaming(*parts: bytes, ends: bool = False) -> Handler:
    """Return a handler that sends a body in delayed parts. Unless the body `ends`, the connection stays open."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await saying(OK + b"\r\n")(reader, writer)
        for part in parts:
            await asyncio.sleep(0.05)
            writer.write(part)
            await writer.drain()
        if not ends:
            await reader.read()

    return handle


@pytest.mark.parametrize(
    ("listed", "status", "expected"),
    [
        ("401", 401, "passing"),
        ("401", 200, "critical"),
        ("200-299, 401", 299, "passing"),
        ("200-299, 401", 300, "critical"),
        ("200-299, 401", 401, "passing"),
        ("200", 429, "critical"),
        ("429", 429, "passing"),
    ],
)
async def test_listed_statuses_pass_instead_of_2xx(listed: str, status: int, expected: str) -> None:
    outcome = await check(answering(f"{status} X"), expect_status=listed)
    assert outcome.status == expected
    assert outcome.output.startswith("HTTP GET" if expected == "passing" else f"the status is not {listed}: HTTP GET")


@pytest.mark.parametrize(("listed", "expected"), [("302", "passing"), ("200", "critical"), ("503", "passing")])
async def test_only_unlisted_redirect_is_followed(listed: str, expected: str) -> None:
    async with listening(answering("503 Down")) as target:
        redirect = answering("302 Found", b"", f"Location: http://127.0.0.1:{target}/\r\n")
        assert (await check(redirect, follow_redirects=True, expect_status=listed)).status == expected


@pytest.mark.parametrize(
    ("status", "body", "conditions", "expected"),
    [
        ("200 OK", "is UP", {"expect_text": "UP"}, "passing"),
        ("200 OK", "is up", {"expect_text": "UP"}, "critical"),
        ("200 OK", "is UP", {"expect_text": "U."}, "critical"),
        ("200 OK", "läuft", {"expect_text": "läuft"}, "passing"),
        ("200 OK", "", {"expect_text": "OK"}, "critical"),
        ("200 Output: UP Output: UP", "", {"expect_text": "UP"}, "critical"),
        ("200 OK", "UP" + "x" * 10_000, {"expect_text": "UP"}, "passing"),
        ("200 OK", "is UP", {"reject_text": "DOWN"}, "passing"),
        ("200 DOWN", "", {"reject_text": "DOWN"}, "passing"),
        ("200 OK", "is DOWN", {"reject_text": "DOWN"}, "critical"),
        ("200 OK", "UP, DOWN", {"expect_text": "UP", "reject_text": "DOWN"}, "critical"),
        ("500 Oops", "UP", {"expect_text": "UP"}, "critical"),
        ("429 Slow", "DOWN", {"reject_text": "DOWN"}, "critical"),
        ("429 Slow", "DOWN", {"expect_text": "UP"}, "critical"),
        ("429 Slow", "UP", {"expect_text": "UP"}, "warning"),
        ("429 Slow", "DOWN", {}, "warning"),
        ("200 OK", "x" * (SEARCHED - 2) + "UP" + "x", {"expect_text": "UP"}, "passing"),
        ("200 OK", "x" * (SEARCHED - 1) + "UP", {"expect_text": "UP"}, "critical"),
        ("200 OK", "x" * (SEARCHED - 4) + "DOWN", {"reject_text": "DOWN"}, "critical"),
        ("401 Who", "DOWN", {"expect_status": "401", "reject_text": "DOWN"}, "critical"),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_texts_are_literal_and_follow_the_status(
    status: str, body: str, conditions: dict[str, Any], expected: str
) -> None:
    assert (await check(answering(status, body.encode()), **conditions)).status == expected


@pytest.mark.parametrize(
    "body",
    [
        b"see http://ann:hunter2@db/",
        b"see /?token=hunter2",
        b"got hunter2-own",
        b"x" * 10_000 + b" http://ann:hunter2@db/",
        b" http://ann:hunter2".rjust(SEARCHED) + b"@db/",
        b" http://ann:a@hunter2".rjust(SEARCHED) + b"@db/",
        b"x" * SEARCHED + b"hunter2",
    ],
    ids=["password", "parameter", "echo", "beyond the output", "cut password", "cut after an @", "beyond the limit"],
)
async def test_status_reveals_no_masked_secret(body: bytes) -> None:
    run = partial(check, answering("200 OK", body), "ann:hunter2-own@")
    assert "hunter" not in (await run()).output
    for condition in ("expect_text", "reject_text"):
        right, wrong = await run(**{condition: "hunter"}), await run(**{condition: "gather"})
        assert (right.status, right.output.partition("HTTP")[0]) == (wrong.status, wrong.output.partition("HTTP")[0])


async def test_own_password_does_not_unmask_a_secret_for_the_search() -> None:
    page = answering("200 OK", b"x" * 10_000 + b" /?token=hunter2")
    assert (await check(page, "ann:oken@", expect_text="hunter")).status == "critical"


@pytest.mark.parametrize("conditions", [{"expect_text": "UP"}, {"reject_text": "DOWN"}])
async def test_body_of_another_host_is_not_searched(conditions: dict[str, Any]) -> None:
    async with listening(answering("200 OK", b"UP")) as target:
        redirect = answering("302 Found", b"", f"Location: http://127.0.0.1:{target}/\r\n")
        assert (await check(redirect, follow_redirects=True, **conditions)).status == "critical"


@pytest.mark.parametrize(
    ("response", "is_whole"),
    [
        pytest.param(OK + b"\r\nUP", True, id="until close"),
        pytest.param(CHUNKED + b"2\r\nUP\r\n0\r\n\r\n", True, id="chunked"),
        pytest.param(b"HTTP/1.1 204 No Content\r\n\r\n", True, id="no content"),
        pytest.param(OK + b"\r\n" + b"x" * SEARCHED, True, id="at the limit"),
        pytest.param(OK + b"\r\n" + b"x" * (SEARCHED + 1), False, id="long"),
        pytest.param(CHUNKED + b"1\r\nx\r\n" * SEARCHED + b"4\r\nDOWN\r\n0\r\n\r\n", False, id="too many chunks"),
        pytest.param(CHUNKED + b"-4\r\nDOWN\r\n", False, id="negative chunk size"),
        pytest.param(OK + b"\r\n" + "DOWN".encode("utf-16"), False, id="UTF-16"),
        pytest.param(OK + b"\r\n" + "DOWN".encode("utf-16-le"), False, id="UTF-16 without a mark"),
        pytest.param(OK + b"\r\n" + "läuft".encode("latin-1"), True, id="ASCII text in Latin-1"),
        pytest.param(OK + b"Content-Length: 9\r\n\r\nUP", False, id="truncated"),
        pytest.param(OK + b"Content-Length: -1\r\n\r\nDOWN", False, id="negative length"),
        pytest.param(CHUNKED + b"2\r\nUP\r\n", False, id="truncated chunks"),
        pytest.param(OK + b"Server: x\r\n", False, id="truncated headers"),
        pytest.param(OK + b"\r\n{'db':'http://db/?token=1','status':'DOWN'}", False, id="masked"),
        pytest.param(OK + b"Content-Encoding: gzip\r\n\r\nxyz", False, id="compressed"),
        pytest.param(OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False, id="gzip in chunks"),
    ],
)
async def test_reject_text_needs_the_whole_body(response: bytes, is_whole: bool) -> None:
    assert (await check(saying(response))).status == "passing"
    outcome = await check(saying(response), reject_text="DOWN")
    assert outcome.status == ("passing" if is_whole else "critical")
    assert outcome.output.startswith("HTTP GET" if is_whole else "reject_text needs the whole body")


async def test_reject_text_fails_if_masking_the_own_password_hides_it() -> None:
    assert (
        await check(answering("200 OK", b"database error"), "ann:base@", reject_text="database")
    ).status == "critical"


async def test_reject_text_fails_if_the_encoding_hides_it() -> None:
    outcome = await check(answering("200 OK", "gestört".encode("latin-1")), reject_text="gestört")
    assert (outcome.status, "the body is not UTF-8" in outcome.output) == ("critical", True)


@pytest.mark.parametrize("conditions", [{"expect_text": "UP"}, {"reject_text": "DOWN"}])
@pytest.mark.parametrize(
    ("handler", "cause"),
    [
        (answering("200 OK", b"x" * 100_000), "the body was cut at 64 KiB"),
        (answering("200 OK", gzip.compress(b"UP " * 99, mtime=0), "Content-Encoding: gzip\r\n"), "body is compressed"),
        (saying(OK + b"Content-Length: 9\r\n\r\nx"), "the body is incomplete"),
    ],
    ids=["cut", "compressed", "truncated"],
)
async def test_output_says_why_the_body_was_not_searched(
    handler: Handler, cause: str, conditions: dict[str, Any]
) -> None:
    outcome = await check(handler, **conditions)
    assert (outcome.status, cause in outcome.output) == ("critical", True)


@pytest.mark.parametrize(
    ("handler", "conditions", "expected"),
    [
        (streaming(b"checking ", b"U", b"P", ends=True), {"expect_text": "UP"}, "passing"),
        (streaming(b"checking ", b"UP", ends=True), {"reject_text": "DOWN"}, "passing"),
        (streaming(b"UP ", b"DOWN", ends=True), {"expect_text": "UP", "reject_text": "DOWN"}, "critical"),
        (streaming(b"x" * 5000, b"UP"), {"expect_text": "UP"}, "passing"),
        (streaming(b"checking ", b"DOWN"), {"reject_text": "DOWN"}, "critical"),
        (streaming(b"x" * (SEARCHED + 1)), {"expect_text": "UP"}, "critical"),
        (streaming(b"http://ann:hunter2", b"@db/", ends=True), {"expect_text": "hunter2"}, "critical"),
        (streaming(), {"expect_status": "200"}, "passing"),
        (streaming(), {"expect_status": "204", "expect_text": "UP"}, "critical"),
    ],
)
async def test_body_is_awaited_until_the_result_is_known(
    handler: Handler, conditions: dict[str, Any], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.checks.http.BODY_S", 0.01)
    async with asyncio.timeout(30):
        outcome = await check(handler, **conditions)
    assert (outcome.status, "hunter2" in outcome.output) == (expected, False)


@pytest.mark.parametrize("conditions", [{"expect_text": "OK"}, {"expect_text": "UP", "reject_text": "DOWN"}])
async def test_body_that_does_not_end_fails_at_the_timeout(conditions: dict[str, Any]) -> None:
    async with listening(streaming(b"UP")) as port:
        # Without `run_once`, whose own timeout could come first on a busy host.
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", timeout_ms=300, **conditions), NETWORK)
    assert (outcome.status, "the body did not end within the timeout" in outcome.output) == ("critical", True)


@pytest.mark.parametrize(("conditions", "count"), [({}, 0), ({"expect_status": "200"}, 0), ({"expect_text": "UP"}, 1)])
async def test_body_is_masked_once_and_only_for_a_text(
    conditions: dict[str, Any], count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    masked: list[str] = []
    monkeypatch.setattr("coordd_agent.checks.http.mask_text", lambda text: masked.append(text) or mask_text(text))
    assert (await check(streaming(*[b"x" * 5000] * 3, b"UP", ends=True), **conditions)).status == "passing"
    assert len(masked) == count


async def test_credentials_in_the_url_do_not_make_a_redirect_leave_the_host() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        if request.startswith(b"GET /b "):
            writer.write(OK + b"\r\n" + request)
        else:
            port = writer.get_extra_info("sockname")[1]
            writer.write(b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:%d/b\r\n\r\n" % port)

    outcome = await check(handle, "ann:secret@", follow_redirects=True, headers={"Cookie": "a=1"}, expect_text="a=1")
    assert outcome.status == "passing"


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"status":"UP","components":{"db":{"status":"UP"},"ping":{"status":"UP"}}}', "passing"),
        (b'{"status":"DOWN","components":{"db":{"status":"DOWN"},"ping":{"status":"UP"}}}', "critical"),
        (b"<html>Sign in</html>", "critical"),
    ],
)
async def test_example_of_the_guide_is_right_for_a_nested_body(body: bytes, expected: str) -> None:
    guide = (Path(__file__).parents[4] / "docs/services.md").read_text(encoding="utf-8").replace("\\\n", "")
    (command,) = re.findall(r"^coordctl .*--expect-text.*", guide, re.MULTILINE)
    options = pairwise(shlex.split(command))
    conditions = {name[2:].replace("-", "_"): value for name, value in options if name.endswith("-text")}
    assert (await check(answering("200 OK", body), **conditions)).status == expected


# --- definitions ---

_SETTINGS = 'http = "http://h/"\nexpect_status = "200,401"\nexpect_text = "UP"\nreject_text = "DOWN"\n'
_JSON = {"http": "http://h/", "interval": "5s", "expect_status": "200,401", "ExpectText": "UP", "reject_text": "DOWN"}


@pytest.mark.parametrize(
    "files",
    [
        {"web.toml": f'[[services]]\nname = "web"\n[[services.checks]]\n{_SETTINGS}'},
        {"web.hcl": f'service {{\nname = "web"\ncheck {{\ninterval = "5s"\n{_SETTINGS}}}\n}}'},
        {"web.json": json.dumps({"service": {"name": "web", "check": _JSON}})},
        {"host.json": json.dumps({"check": {"name": "host", **_JSON}})},
    ],
)
def test_files_define_conditions(tmp_path: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (content,) = read_files(tmp_path).contents
    (spec,) = content.services[0].checks if content.services else [check.spec for check in content.checks]
    assert [getattr(spec, name) for name in CONDITIONS] == ["200,401", "UP", "DOWN"]


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        *(({"expect_status": text}, "expect_status") for text in ("2xx", "199", "600", "299-200", "200,", " ", "٢٠٠")),
        ({"expect_status": "200," * 64 + "200"}, "exceeds 256 characters"),
        ({"reject_text": "x" * 257}, "exceeds 256 characters"),
        ({"method": "HEAD", "expect_text": "UP"}, "returns no body"),
        ({"method": "HEAD", "reject_text": "DOWN"}, "returns no body"),
        *(({"http": "", "tcp": "h:1", name: "200"}, f"{name} has no effect") for name in CONDITIONS),
    ],
)
def test_invalid_conditions_are_refused_also_over_http(settings: dict[str, Any], named: str) -> None:
    settings = {"http": "http://h/"} | settings
    assert find_error(CheckSpec(**settings))
    request = {"Name": "c", "Interval": "5s"} | {name.replace("_", ""): value for name, value in settings.items()}
    with pytest.raises(InvalidError, match=named):
        to_check(decode(json.dumps(request).encode(), ConsulCheck))


def test_catalog_ignores_conditions_like_any_unknown_field() -> None:
    definition = decode(b'{"HTTP": "http://h/", "ExpectStatus": 401, "ExpectText": "UP"}', Definition)
    assert json.loads(definition_text(definition)) == {"HTTP": "http://h/"}

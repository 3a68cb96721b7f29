"""The password in a check's URL appears in no output and no error."""

import base64
import time

import pytest

from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd.services.check_kinds import find_error
from coordd_agent.checks.http import http
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import _try
from coordd_agent.services.registry import Registry
from tests.support.check_targets import answering, listening, saying
from tests.unit.agent.support.registry import put_service

WEB = ServiceDefinition("web", "web")
BASIC = base64.b64encode(b"ann:hunter2").decode()


async def output_of(url: str) -> str:
    spec = CheckSpec(http=url)
    return (await _try(spec, lambda: http(spec, Network(allow_link_local=False)))).output


@pytest.mark.parametrize("middle", ["", *"@:/?# \"'[\u2100", "%2F", "[hunter2]", pytest.param("x" * 5000, id="long")])
async def test_password_is_masked_whatever_its_characters(middle: str) -> None:
    async with listening(answering("200 OK")) as port:
        rest = f"ann:hunter2{middle}hunter2@127.0.0.1:{port}/"
        assert "hunter2" not in await output_of(f"http://{rest}")
    for scheme in ("", "htp://", "http:/"):
        assert "hunter2" not in (find_error(CheckSpec(http=scheme + rest)) or "hunter2")


async def test_password_is_sent_but_not_repeated_from_a_response() -> None:
    seen: list[str] = []
    for handler in (
        answering("401 hunter2", f"Basic {BASIC} hunter2".encode(), seen=seen),
        answering("302 Found", head="Location: /again\r\n"),
        answering("302 Found", head="Location: ftp://bob:hunter3@127.0.0.1/\r\n"),
        answering("302 Found", head="Location: http://bob:hunter3/x@127.0.0.1/\r\n"),
        saying(f"{BASIC}\r\n".encode()),
    ):
        async with listening(handler) as port:
            output = await output_of(f"http://ann:hunter2@127.0.0.1:{port}/?password=hunter4")
        assert "hunter" not in output
        assert BASIC not in output
    assert BASIC in seen[0]


async def test_url_without_a_password_is_unchanged() -> None:
    async with listening(answering("200 OK")) as port:
        url = f"http://127.0.0.1:{port}/a:b@c"
        assert await output_of(url) == f"HTTP GET {url}: 200 OK Output: "


@pytest.mark.parametrize(
    ("output", "masked"),
    [
        ("no postgres://a@b:p@w@db/x, redis://:pw@r", "no postgres://a@b:xxxxx@db/x, redis://:xxxxx@r"),
        ('{"url":"http://h:80","to":"a@b"} http://[::1]:80/@a ssh://git@h:22', None),
    ],
)
def test_reported_and_saved_outputs_are_masked(output: str, masked: str | None) -> None:
    registry, restarted, spec = Registry(), Registry(), CheckSpec(ttl_ms=60_000)
    put_service(registry, WEB, [spec])
    registry.report_ttl("service:web", "warning", output, time.time())
    restarted.restore_results(registry.saved_results().replace(b"xxxxx", b"old"), time.time())
    put_service(restarted, WEB, [spec])
    assert {each.catalog_checks()["service:web"].output for each in (registry, restarted)} == {masked or output}

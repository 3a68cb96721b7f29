"""The password in a check's URL appears in no output and no error."""

import base64
import time
from urllib.parse import unquote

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


@pytest.mark.parametrize(
    "middle", ["", *"@:/?# \"'[\u2100", "%2F", ";a=", "@sha256:", "[hunter2]", pytest.param("x" * 5000, id="long")]
)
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


@pytest.mark.parametrize(
    "name",
    ["token", "access_token", "X-Vault-Token", "client_secret", "key", "apiKey", "api-key", "sig", "X-Amz-Signature"],
)
@pytest.mark.parametrize("secret", ["hunter2hunter2", 'hunter2 "<hunter2', "hunter2%2Bhunter2"])
async def test_secret_query_parameter_is_sent_but_not_shown(name: str, secret: str) -> None:
    seen: list[str] = []
    async with listening(answering("401 No", f"invalid: {unquote(secret)}".encode(), seen=seen)) as port:
        url = f"http://127.0.0.1:{port}/?a=1&{name}={secret}&b=2"
        assert await output_of(url) == f"HTTP GET {url.replace(secret, 'xxxxx')}: 401 No Output: invalid: xxxxx"
    assert f"{name}=hunter2" in seen[0]
    assert "hunter2" not in (find_error(CheckSpec(http=f"htp://h/?{name}={secret}")) or "hunter2")


async def test_url_without_a_password_is_unchanged() -> None:
    async with listening(answering("200 OK")) as port:
        url = f"http://127.0.0.1:{port}/a:b@c"
        assert await output_of(url) == f"HTTP GET {url}: 200 OK Output: "


@pytest.mark.parametrize(
    ("output", "masked"),
    [
        ("no postgres://a@b:p@w@db/x, redis://:pw@r", "no postgres://a@b:xxxxx@db/x, redis://:xxxxx@r"),
        ('{"url":"http://h:80","to":"a@b"} http://[::1]:80/@a ssh://git@h:22', None),
        (f"pulled docker://nginx:1.25@sha256:{'0a' * 32}", None),
        ("docker://ann:pw@nginx:1.25@sha256:0a0a", "docker://ann:xxxxx@nginx:1.25@sha256:0a0a"),
        ("http://db:5432;owner=ops@example.com is up", None),
        ("sqlserver://db:1433;password=p@w.example", "sqlserver://db:1433;password=xxxxx"),
        (
            "pg://a:12;b=c@db.example:5432 pg://a:12;b=c@db.example/x",
            "pg://a:xxxxx@db.example:5432 pg://a:xxxxx@db.example/x",
        ),
        ("pg://a:12;b@db.example pg://a:p;b=c@db.example", "pg://a:xxxxx@db.example pg://a:xxxxx@db.example"),
        ("GET /?a=1&amp;token=t&b=2: 200", "GET /?a=1&amp;token=xxxxx&b=2: 200"),
        ("GET /?tokens=3&monkey=1&author=ann&bypass=1 a=1;key=2", None),
        ("user=bob&pass=123456", "user=bob&pass=xxxxx"),
        (
            'GET http://h/: 200 Output: "fail=0&amp;PASS=12&skip=1"',
            'GET http://h/: 200 Output: "fail=0&amp;PASS=xxxxx&skip=1"',
        ),
        ("fail=0&key=12&password=12 a=1&pass=12x", "fail=0&key=xxxxx&password=xxxxx a=1&pass=xxxxx"),
        ("h?pass=12 h?a=1&pass=12 /a&pass=12", "h?pass=xxxxx h?a=1&pass=xxxxx /a&pass=xxxxx"),
        ('http://h/?q="a"&pass=12', 'http://h/?q="a"&pass=xxxxx'),
    ],
)
def test_reported_and_saved_outputs_are_masked(output: str, masked: str | None) -> None:
    registry, restarted, spec = Registry(), Registry(), CheckSpec(ttl_ms=60_000)
    put_service(registry, WEB, [spec])
    registry.report_ttl("service:web", "warning", output, time.time())
    restarted.restore_results(registry.saved_results().replace(b"xxxxx", b"old"), time.time())
    put_service(restarted, WEB, [spec])
    assert {each.catalog_checks()["service:web"].output for each in (registry, restarted)} == {masked or output}

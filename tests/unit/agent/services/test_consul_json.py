"""JSON decoding that is compatible with Go's, and Consul's check definitions."""

import json
from typing import Any

import msgspec
import pytest

from coordd.errors import InvalidError
from coordd.messages.check import CheckSpec
from coordd.messages.durations import format_duration
from coordd.services.check_kinds import find_error
from coordd_agent.services import consul_json
from coordd_agent.services.consul_checks import ConsulCheck, ServiceCheck, to_check
from coordd_agent.services.consul_definitions import REQUEST_ALIASES, ConsulService, to_service
from coordd_agent.services.consul_json import Duration, JsonError, StrictDuration, Unsigned, decode, parse_duration


class Check(msgspec.Struct, rename="pascal"):
    name: str = ""
    ttl: Duration = msgspec.field(default=0, name="TTL")
    tags: list[str] = []


class Service(msgspec.Struct, rename="pascal"):
    id: str = msgspec.field(default="", name="ID")
    enable_tag_override: bool = False
    check: Check | None = None
    checks: list[Check] = []


ALIASES = {"enable_tag_override": "EnableTagOverride"}


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("10s", 10**10),
        ("0.001s", 10**6),
        ("1h2m3.5s", 3723500000000),
        ("-1.5h", -5400 * 10**9),
        (".5ms", 500000),
    ],
)
def test_duration_is_parsed(text, nanoseconds):
    assert parse_duration(text) == nanoseconds


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "invalid duration"),
        ("s", "invalid duration"),
        ("--1s", "invalid duration"),
        ("\u0661s", "invalid duration"),
        ("9999999999h", "invalid duration"),
        ("10", "missing unit in duration"),
        ("-1.2.3s", "missing unit in duration"),
        ("10x", 'unknown unit "x" in duration'),
        ("1m2 s", 'unknown unit " s" in duration'),
        ("5mins", 'unknown unit "mins" in duration'),
    ],
)
def test_duration_errors_are_worded_as_in_go(text, error):
    with pytest.raises(JsonError) as refused:
        parse_duration(text)
    assert str(refused.value) == f'time: {error} "{text}"'


@pytest.mark.parametrize("text", ["0s", "1m30s", "1.5s", "250ms", "1h0m0s", "1.5µs", "3ns", "-2m0s"])
def test_duration_is_formatted_as_in_go(text):
    assert format_duration(parse_duration(text)) == text


def test_field_names_are_case_insensitive_and_null_is_unset():
    body = b'{"id": "a", "ENABLE_TAG_OVERRIDE": true, "Check": {"ttl": "15.0s", "Name": null}, "checks": [{"TTL": 5000000000}]}'
    service = decode(body, Service, aliases={"enable_tag_override": "EnableTagOverride"})
    assert service == Service("a", True, Check("", 15 * 10**9), [Check(ttl=5 * 10**9)])


def test_null_in_a_list_or_map_is_an_empty_entry():
    class Collections(msgspec.Struct):
        by_name: dict[str, Check] = {}
        ports: list[int] = []
        vector: list[float] = []

    assert decode(b'{"Checks": [null, {"Tags": [null]}]}', Service) == Service(checks=[Check(), Check(tags=[""])])
    assert decode(b'{"by_name": {"lan": null}, "ports": [null], "vector": [null]}', Collections) == Collections(
        {"lan": Check()}, [0], [0.0]
    )


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ('{"EnableTagOverride": true, "enable_tag_override": false}', True),
        ('{"enable_tag_override": true, "EnableTagOverride": false}', True),
        ('{"enable_tag_override": false}', False),
    ],
)
def test_alias_applies_if_the_field_has_its_zero_value(body, expected):
    assert decode(body.encode(), Service, aliases=ALIASES).enable_tag_override is expected
    with pytest.raises(JsonError):
        decode(b'{"enable_tag_override": true, "EnableTagOverride": []}', Service, aliases=ALIASES)


def test_unknown_field_is_an_error_only_in_strict_mode():
    with pytest.raises(JsonError, match=r'^json: unknown field "Foo"$'):
        decode(b'{"Checks": [{"Foo": 1}]}', Service)
    assert decode(b'{"Checks": [{"Foo": 1}]}', Service, strict=False) == Service(checks=[Check()])


@pytest.mark.parametrize("body", [b"", b"{", b"[]", b'{"ID": 5}', b'{"Checks": {}}', b"[" * 100_000, b"\xff\xfe"])
def test_malformed_or_mistyped_json_is_an_error(body):
    with pytest.raises(JsonError):
        decode(body, Service)


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ('{"ID": 5}', "number into Go struct field .ID of type string"),
        (
            '{"Enable_tag_override": 5, "EnableTagOverride": "x"}',
            "string into Go struct field .EnableTagOverride of type bool",
        ),
        ('{"Checks": [{}, {"Tags": "a"}]}', "string into Go struct field .Tags of type []string"),
        ('{"Check": {"Tags": [{}]}}', "object into Go struct field .Tags of type string"),
        ('{"Ports": {"a": 1, "b": 80.5}}', "number 80.5 into Go struct field .Ports of type int"),
        ('{"Ports": []}', "array into Go struct field .Ports of type map[string]int"),
        ('{"Check": true}', "bool into Go struct field .Check of type Check"),
        ("[]", "array into Go value of type Some"),
    ],
)
def test_type_errors_are_worded_as_in_consul(body, error):
    class Some(Service, rename="pascal"):
        ports: dict[str, int] = {}

    with pytest.raises(JsonError) as raised:
        decode(body.encode(), Some, aliases={"enable_tag_override": "EnableTagOverride"})
    assert str(raised.value) == f"json: cannot unmarshal {error}"


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ('{"ID": "a', "unexpected EOF"),
        ('{"ID": "a"', "unexpected EOF"),
        ("nonsense", "invalid character 'n' looking for beginning of value"),
        ('{"TTL": 2h}', "invalid character 'h' after object key:value pair"),
        ('{"Checks": [{"a]": 1} {}]}', "invalid character '{' after array element"),
        ("{ID: 5}", "invalid character 'I' looking for beginning of object key string"),
        ('{"ID" 5}', "invalid character '5' after object key"),
        ('{"ID": "a\nb"}', "invalid character '\\n' in string literal"),
        ('{"ID": "\\x"}', "invalid character 'x' in string escape code"),
    ],
)
def test_syntax_errors_are_worded_as_in_consul(body, error):
    with pytest.raises(JsonError) as raised:
        decode(body.encode(), Service)
    assert str(raised.value) == error


def test_duration_of_another_json_type_is_zero():
    for given in (b"true", b"{}", b"[5]"):
        assert decode(b'{"TTL": %s}' % given, Check).ttl == 0


def test_strict_duration_must_be_a_string_or_a_number():
    class Settings(msgspec.Struct, rename="pascal"):
        wait: StrictDuration = 1

    assert [decode(b'{"Wait": %s}' % given, Settings).wait for given in (b'"2ns"', b"3", b"null")] == [2, 3, 1]
    for given in (b"true", b"{}", b"[5]"):
        with pytest.raises(JsonError):
            decode(b'{"Wait": %s}' % given, Settings)


def test_trailing_text_and_fractions_of_a_nanosecond_are_ignored():
    assert decode(b' {"id": "a"} x', Service) == Service("a")
    assert decode(b'{"Check": {"TTL": 1.5}}', Service) == Service(check=Check(ttl=1))


def test_invalid_unicode_is_replaced():
    class Strings(msgspec.Struct, rename="pascal"):
        name: str = ""
        meta: dict[str, list[str]] = {}

    body = b'{"Name": "\\ud83d\\ude00 \\ud800 \xff", "Meta": {"\\udc00": ["\\udfff"]}}'
    assert decode(body, Strings) == Strings("\U0001f600 \ufffd \ufffd", {"\ufffd": ["\ufffd"]})


@pytest.mark.parametrize("number", ["9223372036854775808", "-9223372036854775809", "1e300"])
def test_number_beyond_64_bits_is_refused(number):
    class Numbers(msgspec.Struct, rename="pascal"):
        port: int = 0
        ttl: Duration = 0
        flags: Unsigned = 0

    assert decode(b'{"Port": 9223372036854775807, "Flags": 18446744073709551615}', Numbers).flags == (1 << 64) - 1
    for field in ("Port", "TTL"):
        with pytest.raises(JsonError, match="cannot unmarshal"):
            decode(f'{{"{field}": {number}}}'.encode(), Numbers)
    with pytest.raises(JsonError, match="uint64"):
        decode(b'{"Flags": 18446744073709551616}', Numbers)


@pytest.mark.parametrize("unit", [b"{}", b"0", b'""', b"[]", b'{"a":[0]}'])
def test_document_with_too_many_values_is_refused_before_decoding(unit, monkeypatch):
    monkeypatch.setattr(consul_json, "_DECODER", None)
    with pytest.raises(JsonError, match="more than 16384 values"):
        decode(b"[" + b",".join([unit] * 16_400) + b"]", list[Any])


@pytest.mark.parametrize("end", [b"", b"\\"])
def test_unterminated_string_is_scanned_once(end):
    """Rescanning at each quote is quadratic: 33 kB took half a minute."""
    with pytest.raises(JsonError):
        decode(b'{"Name": "' + b'\\"' * 200_000 + b"," * 17_000 + end, Check)


def test_commas_and_brackets_in_strings_are_not_counted_as_values():
    text = ",[{" * 10_000
    assert decode(msgspec.json.encode([text, text + '\\"']), list[str]) == [text, text + '\\"']


# --- check definitions ---


COMMON: dict[str, Any] = {"id": "c", "name": "c"}
HTTP: dict[str, Any] = COMMON | {"http": "http://h/", "headers": {"User-Agent": "Consul Health Check"}}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"HTTP": "http://h/"}, CheckSpec(**HTTP, follow_redirects=True)),
        ({"HTTP": "http://h/", "DisableRedirects": True}, CheckSpec(**HTTP)),
        (
            {"HTTP": "http://h/", "Header": {"user-agent": ["x"]}, "DisableRedirects": True},
            CheckSpec(**HTTP | {"headers": {"user-agent": "x"}}),
        ),
        ({"TCP": "h:1", "TCPUseTLS": True}, CheckSpec(**COMMON, tcp="h:1", tls=True)),
        ({"UDP": "h:1", "TLSSkipVerify": True, "TLSServerName": "h"}, CheckSpec(**COMMON, udp="h:1")),
        ({"GRPC": "h:1/s"}, CheckSpec(**COMMON, grpc="h:1/s")),
        ({"H2PING": "h:1"}, CheckSpec(**COMMON, h2ping="h:1", tls=True)),
        ({"ScriptArgs": ["a", "b"]}, CheckSpec(**COMMON, script=("a", "b"), timeout_ms=30_000)),
        (
            {"DockerContainerID": "c1", "Args": ["a"], "Timeout": "1s"},
            CheckSpec(**COMMON, script=("docker", "exec", "c1", "a"), timeout_ms=1_000),
        ),
        (
            {"TCP": "h:1", "DeregisterCriticalServiceAfter": "720h"},
            CheckSpec(**COMMON, tcp="h:1", deregister_critical_service_after_ms=30 * 86_400_000),
        ),
        ({"OSService": "nginx"}, CheckSpec(**COMMON, unit="nginx")),
        ({"AliasService": "s", "Interval": "0s"}, CheckSpec(**COMMON, alias="s")),
        ({"AliasNode": "n", "AliasService": "s", "Interval": "0s"}, CheckSpec(**COMMON, alias="s", alias_node="n")),
        ({"AliasNode": "n", "Interval": "0s"}, CheckSpec(**COMMON, alias_node="n")),
    ],
)
def test_each_consul_check_kind_is_converted(given: dict[str, Any], expected: CheckSpec) -> None:
    spec = to_check(decode(json.dumps({"Name": "c", "Interval": "10s"} | given).encode(), ConsulCheck))
    assert spec == expected
    assert find_error(spec) is None


def test_api_accepts_snake_case_aliases() -> None:
    body = json.dumps({"Name": "c", "Interval": "10s", "HTTP": "http://h/", "disable_redirects": True}).encode()
    assert not to_check(decode(body, ConsulCheck, aliases=REQUEST_ALIASES)).follow_redirects
    body = json.dumps({"Name": "c", "Interval": "10s", "H2PING": "h:1", "h2ping_use_tls": False}).encode()
    assert not to_check(decode(body, ConsulCheck, aliases=REQUEST_ALIASES)).tls


def test_too_many_checks_are_refused_before_any_is_converted() -> None:
    invalid = ServiceCheck(status="unknown")
    with pytest.raises(InvalidError, match="service web has more than 64 checks"):
        to_service(ConsulService(name="web", checks=[invalid] * 65))
    repeated = ServiceCheck(check_id="a", ttl=10**9)
    assert len(to_service(ConsulService(name="web", checks=[repeated] * 65)).checks) == 1

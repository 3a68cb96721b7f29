"""Targets for text: filters, patterns, query templates, HCL, ACL rules, Go templates and JSON requests."""

import json
import re
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from coordd import limits
from coordd.access.consul_rules import rules_of
from coordd.access.rules import parse_rules
from coordd.errors import InvalidError
from coordd.expressions.filters import compile_expression
from coordd.expressions.patterns import compile_pattern
from coordd.expressions.schema import Flag, Items, Map, Number, Strings, Text
from coordd.messages.prepared_query import PreparedQuery
from coordd.services.query_templates import render
from coordd.settings.hcl import read_hcl
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.etcd.connection.json_form import read_all, read_one, to_json
from coordd_agent.services.consul_json import decode
from coordd_cli.watching.go.go_evaluation import Evaluation
from coordd_cli.watching.go.go_template import TemplateError, parse
from coordd_cli.watching.go.template_functions import functions
from tests.fuzz.target import encoded, text_of, words

COMPAT = Path(__file__).parents[1] / "compat"


def _recorded(name: str, count: int) -> list[bytes]:
    """Return some of the inputs whose results were recorded from Go."""
    lines = (COMPAT / "go_golden" / name).read_text(encoding="utf-8").splitlines()
    return [json.loads(line)[0].encode(errors="replace") for line in lines[:: len(lines) // count]]


# --- filters ----------------------------------------------------------------------------------------------------------

_SHAPE = {"Name": Text, "Port": Number, "On": Flag, "Tags": Strings, "Meta": Map(Text), "Checks": Items({"ID": Text})}
_ITEMS = (
    {"Name": "web", "Port": 80, "On": True, "Tags": ["a", "v2"], "Meta": {"env": "prod"}, "Checks": [{"ID": "c"}]},
    {"Name": "", "Port": 0, "On": False, "Tags": None, "Meta": None, "Checks": []},
)
FILTER_WORDS = [
    *encoded(" and ", " or ", "not ", " in ", " contains ", " matches ", " is empty", " is not empty"),
    *words(r'== != ( ) [ ] . " ` \ \u \ud800 \x "/Meta/env" ~1 0x -1 1.5 true Name Port On Tags Meta Checks.ID'),
]


def filter_seeds() -> list[bytes]:
    return encoded(
        'Meta.env == prod and (not Checks.ID == c or "v2" in Tags)',
        "Name matches `^w(e|a)+b$` or Port != 80",
        'Meta["env"] is not empty and On == true and Tags not contains "a\\n"',
        'Name not matches "[a-z]{2,3}" or env not in Meta or Checks is empty',
    )


def run_filter(data: bytes) -> None:
    """A filter gives a boolean, and `not` inverts it."""
    text = text_of(data)
    test = compile_expression(text, _SHAPE)
    results = [test(item) for item in _ITEMS]
    assert all(isinstance(result, bool) for result in results)
    inverse = compile_expression(f"not ({text})", _SHAPE)
    assert [not inverse(item) for item in _ITEMS] == results


# --- patterns ---------------------------------------------------------------------------------------------------------

PATTERN_WORDS = words(
    r"( ) (?: (?i) (?s: (?U) (?P<n> (?<n> (?= (?<! [ [^ ] [:alpha:] - | * + ? *? {2} {0,} {1,1000} {1000} ^ $ . \b \B"
    r" \A \z \d \W \pL \p{Greek} \P{^Lu} \Q \E \x{10ffff} \x{d800} \x7f \1 \07 \C"
)


def pattern_seeds() -> list[bytes]:
    return _recorded("regexes.jsonl", 60)


def run_pattern(data: bytes) -> None:
    """All uses of a pattern agree on whether it matches, and replacing each match by itself changes nothing."""
    pattern = compile_pattern(text_of(data))
    for text in ("", "web-1.é K\nab"):
        groups = pattern.groups(text)
        assert pattern.matches(text) == bool(groups)
        assert pattern.find_all(text)[:1] == list(groups[:1])
        assert pattern.replace("${0}", text) == text


# --- query templates --------------------------------------------------------------------------------------------------

QUERY_TEMPLATE_WORDS = words('${ $${ } ( ) match( name.full name.prefix name.suffix agent.segment " + - * / % 0 1')


def query_template_seeds() -> list[bytes]:
    return encoded("${name.suffix}", "a-${match(1)}-${match(match(2))}", '$${x} ${"t"} ${40 + 2 * -3 / 1 % 7}')


def run_query_template(data: bytes) -> None:
    """A string renders alike in every field, and grows at most by the name for each reference."""
    text, name = text_of(data), "geo-web-1"
    query = PreparedQuery(text, "geo-", tags=(text,), template=True, regexp=r"^geo-(.*?)-(\d)$")
    rendered = render(query, name)
    assert rendered.tags == (rendered.service,)
    assert len(rendered.service) <= len(name) * len(text)
    assert "${" in text or rendered.service == text


# --- HCL and ACL rules ------------------------------------------------------------------------------------------------

HCL_WORDS = [
    *words(r'{ } [ ] = : , " \ \u00e9 \ud800 \U0010ffff \x \377 ${ /* */ // # a{ {"a": 0x1f 1e999 -.5 true null'),
    *encoded("<<E\n", "<<-E\n", "\nE\n", 'a "b" '),
]
RULE_WORDS = [
    *HCL_WORDS,
    *words(r'key key_prefix key_range service operator acl policy intentions "read" "write" "list" "deny" \u0000'),
]


def hcl_seeds() -> list[bytes]:
    files = [file.read_bytes() for file in sorted((COMPAT / "consul_fixtures").rglob("*.hcl"))]
    return files + encoded('a = <<-E\n  x\n  E\nb "c" { d = [1, 2.5, "${f("g")}"] } /* h */', '{"a": {"b": [1.0]}}')


def run_hcl(data: bytes) -> None:
    """A document has only the types of JSON."""
    document = read_hcl(text_of(data), join_lists=bool(len(data) % 2))
    assert isinstance(document, dict)
    assert len(json.dumps(document)) <= 100 * (1 + len(data))


def rule_seeds() -> list[bytes]:
    return encoded(
        'key_prefix "app/" { policy = "write" }\nservice "web" { policy = "read" intentions = "deny" }\nacl = "read"',
        '{"key": {"a": {"policy": "list"}}, "node_prefix": [{"": [{"policy": "read"}]}], "operator": "write"}',
        '{"lock": {"a": "write"}, "key_range": {"a\\u0000b": "write-only"}, "mesh": "deny"}',
    )


def run_rules(data: bytes) -> None:
    """Translated rules are valid and can be stored, and translating them again changes nothing."""
    rules = rules_of(text_of(data))
    try:
        parse_rules(msgspec.msgpack.decode(msgspec.msgpack.encode(rules)))
        assert rules_of(rules) == rules
    except InvalidError as error:
        raise AssertionError("the translation is invalid") from error


# --- Go templates -----------------------------------------------------------------------------------------------------

_OF_THE_HOST = {"file", "env", "envOrDefault", "mustEnv", "sockaddr", "timestamp", "sprig_env", "sprig_expandenv"}
_LONG_LOOP = re.compile(r"(?=.*range).*\d[\w.]{2}", re.DOTALL)
"""A template may loop a million times, which takes longer than the cap on one input."""
_SMALL_VALUE = limits.TEMPLATE_VALUE._replace(size=1 << 20)
"""A pipeline may double its value at each step, and reaching the real limit also takes longer than the cap."""


def _pure_functions() -> dict[str, Any]:
    known = functions(lambda query: None, str, str.encode)
    return {name: function for name, function in known.items() if name not in _OF_THE_HOST}


GO_TEMPLATE_WORDS = [
    *words(r"""{{ }} {{- -}} {{end}} {{else}} {{break}} ( ) | := = , $ $a . .A " ` ' \x \u /* */ nil -1 1e99 0x7f"""),
    *encoded("{{if 1}}", "{{else if 0}}", "{{with .}}", "{{range loop 2}}", '{{define "t"}}', '{{template "t" .}}'),
    *encoded(' "%9999999999d" ', " 9999999999 ", ' "a" ', " print ", " and ", " index ", " len ", " executeTemplate "),
]


def go_template_seeds() -> list[bytes]:
    return _recorded("templates.jsonl", 100) + encoded(
        '{{define "t"}}{{.}}{{end}}{{range $i, $s := split "," "a,b"}}{{if gt $i 0}}, {{end}}{{template "t" $s}}{{end}}',
        '{{- with $a := sprig_dict "k" (sprig_list 1 2.5) }}{{ $a | toYAML | indent 2 }}{{ else }}{{/* c */}}{{ end -}}',
        '{{ printf "%5d %q" 1 (sprig_repeat 3 "a") }}{{ scratch.Set "a" (loop 3) }}{{ scratch.Get "a" | toJSON }}',
    )


def run_go_template(data: bytes) -> None:
    """Text outside of actions is copied."""
    text = text_of(data)
    parsed = parse(text)
    if not _LONG_LOOP.match(text):
        with mock.patch.object(limits, "TEMPLATE_VALUE", _SMALL_VALUE):
            rendered = Evaluation(parsed, _pure_functions()).text()
        assert "{{" in text or rendered == text


_ARGUMENTS = (
    *("0", "1", "-1", "2.5", "1e308", "99999999999", "-99999999999", "0x" + "f" * 99, "true", "nil", '""', '"a,b"'),
    *(
        '"%99999999999d"',
        '"%*.*f"',
        '"(a*)*$1"',
        '"\\xff"',
        '"1e999"',
        '"[[[{}]]]"',
        '"{\\"a/b\\": NaN}"',
        '"9999999999"',
    ),
    *("(loop 3)", "(loop 99999999999)", '(sprig_list "a" 1 nil)', '(sprig_dict "Key" "a/b" "Value" 1)', "scratch"),
    *("scratch.Set", "$self", "(sprig_list $self)"),
)
"""Each is either small or far beyond a limit, because work just below the limits takes longer than the cap."""
_FUNCTION_NAMES = sorted(_pure_functions())
GO_CALL_WORDS = [bytes([number]) for number in range(len(_ARGUMENTS))]


def go_call_seeds() -> list[bytes]:
    """Return a call of each function, with the first of some simple argument lists that it accepts."""
    simple = [bytes([_ARGUMENTS.index(text)]) for text in ('"a,b"', "1", "(loop 3)")]
    choices = [b"".join(arguments) for count in (1, 2, 3) for arguments in product(simple, repeat=count)]

    def first_valid(function: bytes) -> bytes:
        for arguments in choices:
            with suppress(TemplateError):
                run_go_call(function + arguments)
                return function + arguments
        return function

    return [first_valid(bytes([number])) for number in range(len(_FUNCTION_NAMES))]


def run_go_call(data: bytes) -> None:
    """The first byte selects a function of Go templates, and each other byte an argument."""
    name = _FUNCTION_NAMES[int.from_bytes(data[:1]) % len(_FUNCTION_NAMES)]
    call = " ".join([name, *(_ARGUMENTS[byte % len(_ARGUMENTS)] for byte in data[1:])])
    cycle = '{{$self := sprig_dict}}{{$_ := sprig_set $self "a" $self}}' if "$self" in call else ""
    Evaluation(parse(f"{cycle}{{{{{call}}}}}"), _pure_functions()).text()


# --- JSON requests ----------------------------------------------------------------------------------------------------

JSON_WORDS = words(r'{ } [ ] : , " {"a": null true -1 1.5 1e999 NaN 18446744073709551616 "" {} [] \ud800 \u0000 "1s"')
_ETCD_REQUESTS = ("TxnRequest", "RangeRequest", "WatchRequest", "LeaseGrantRequest", "MemberAddRequest")


@cache
def _consul_bodies() -> list[Any]:
    return list(dict.fromkeys(endpoint.takes for endpoint in ENDPOINTS if endpoint.takes not in (None, bytes, str)))


def _example(kind: msgspec.inspect.Type, depth: int = 0) -> Any:
    """Return a document that has every field of a type."""
    match kind:
        case msgspec.inspect.Metadata():
            return _example(kind.type, depth)
        case msgspec.inspect.UnionType():
            return _example(kind.types[0], depth)
        case msgspec.inspect.StructType() | msgspec.inspect.TypedDictType():
            return {field.encode_name: _example(field.type, depth + 1) for field in kind.fields if depth < 3}
        case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType():
            return [_example(kind.item_type, depth)]
        case msgspec.inspect.DictType():
            return {"k": _example(kind.value_type, depth)}
    return {"IntType": 1, "FloatType": 0.5, "BoolType": True}.get(type(kind).__name__, "a")


def consul_json_seeds() -> list[bytes]:
    examples = (_example(msgspec.inspect.type_info(shape)) for shape in _consul_bodies())
    return [bytes([number]) + msgspec.json.encode(example) for number, example in enumerate(examples)]


def run_consul_json(data: bytes) -> None:
    """The first byte selects the type of an endpoint's body."""
    shapes, first = _consul_bodies(), int.from_bytes(data[:1])
    decode(data[1:], shapes[first % 128 % len(shapes)], strict=first < 128)


def etcd_json_seeds() -> list[bytes]:
    return encoded(
        '\0{"compare": [{"target": "MOD", "key": "YQ==", "mod_revision": "3"}], "success": [{"requestPut":'
        ' {"key": "YQ==", "lease": 7}}], "failure": [{"request_txn": {"success": [{"request_range": {}}]}}]}',
        '\1{"key": "YQ==", "range_end": "Yg==", "limit": "5", "sort_order": 2, "keysOnly": true}',
        '\2{"create_request": {"key": "YQ==", "filters": ["NOPUT", 1]}} {"cancel_request": {"watch_id": -1}}',
        '\3{"TTL": 5, "ID": "9223372036854775807"}',
        '\4{"peerURLs": ["http://a"], "isLearner": false}',
    )


def run_etcd_json(data: bytes) -> None:
    """The first byte selects a request. Each request survives a round trip."""
    kind = _ETCD_REQUESTS[int.from_bytes(data[:1]) % len(_ETCD_REQUESTS)]
    for request in read_all(kind, data[1:]):
        assert read_one(kind, msgspec.json.encode(to_json(request))) == request

"""Rendering of templates in consul-template's syntax."""

import json
from pathlib import Path
from typing import Any

import pytest

from coordd import limits
from coordd.errors import ConfigError
from coordd.messages import query as q
from coordd.messages.command import CheckDefinition, ServiceDefinition
from coordd_cli.watching.go.go_evaluation import Evaluation
from coordd_cli.watching.go.go_template import TemplateError, parse
from coordd_cli.watching.go.go_values import go_time
from coordd_cli.watching.go.template_functions import functions, require_known
from coordd_cli.watching.remote import RemoteQuery
from coordd_cli.watching.templates import ConsulTemplate, Rendering
from tests.compat.go_golden.recording import MOMENT, TEMPLATES, TIMES

N1 = q.NodeInfo("n1", "10.0.0.1", "id1", {"rack": "r1"}, {"wan": "1.1.1.1"}, 1, 1)
N2 = q.NodeInfo("n2", "10.0.0.2", "id2", {}, {}, 1, 1)


def instance(node: q.NodeInfo, status: Any, port: int, *tags: str, address: str = "") -> q.HealthEntry:
    service = ServiceDefinition(
        "web", "web", tags, address, port, {"v": "2"}, {"wan": ("2.2.2.2", 443)}, weight_passing=port // 10
    )
    check = q.CheckInfo(node.node, CheckDefinition("c", "c", status, "web"), "web", (), 1, 1)
    later: dict[str, Any] = {"ports": ("http=80=default", "odd", "admin=81")} if port == 80 else {}
    return q.HealthEntry(node, q.ServiceInfo(node.node, service, 1, 1, later=later), (check,))


WEB = q.Health(
    (
        instance(N1, "passing", 80, "v1", "main"),
        instance(N2, "critical", 90),
        instance(N2, "passing", 70, "v1", address="10.9.9.9"),
    )
)
KEYS = {
    "app/limit": b"10",
    "app/a/x": b"1",
    "app/a/y": b"2",
    "app/b/x": b"3",
    "app/flag": b"true",
    "app-old/x": b"4",
    "conf": b'{"a": [1, 2], "b": {"c": "d"}}',
    "odd//x": b"exact",
    "odd/x": b"cleaned",
}


FILES = {"note": b"\xff\xfe is kept\r\n"}


def pair(key: str) -> q.KvPair:
    return q.KvPair(key, KEYS[key], 0, 1, 1, 0, 1)


def lookup(query: q.Query | RemoteQuery) -> Any:
    match query:
        case RemoteQuery("dc2", q.ServiceHealth(service="web")):
            return q.Health((instance(N2, "passing", 8080, "v1"),))
        case RemoteQuery("dc2", q.KvGet(key="app/limit")):
            return q.KvPairs((q.KvPair("app/limit", b"20", 0, 1, 1, 0, 1),))
        case RemoteQuery("dc2", q.KvGet()):
            return q.KvPairs(())
        case RemoteQuery("dc2", q.KvList(prefix="app/")):
            return q.KvPairs((q.KvPair("app/there", b"1", 0, 1, 1, 0, 1),))
        case RemoteQuery("dc2", q.ListServices()):
            return q.ServiceNames((("far", ()),))
        case RemoteQuery("dc2", q.ListNodes()):
            return q.Nodes((N2,))
        case RemoteQuery("dc2", q.NodeCatalog(node="n1")):
            return q.Catalog((q.CatalogEntry(N2, (), ()),))
        case q.ServiceHealth(service="web"):
            return WEB
        case q.ServiceHealth():
            return q.Health(())
        case q.ListServices():
            return q.ServiceNames((("db", ()), ("web", ("v1", "main"))))
        case q.KvGet(key=key):
            return q.KvPairs((pair(key),) if key in KEYS else ())
        case q.KvList(prefix=prefix):
            return q.KvPairs(tuple(pair(key) for key in sorted(KEYS) if key.startswith(prefix)))
        case q.ListNodes():
            return q.Nodes((N1, N2))
        case q.NodeCatalog(node="n1"):
            return q.Catalog((q.CatalogEntry(N1, (WEB.entries[0].service,), ()),))
        case q.NodeCatalog():
            return q.Catalog(())
    return None


def text_of(template: str) -> str:
    return Evaluation(
        parse(template), functions(lookup, {"node": "n1", "datacenter": "dc1"}.__getitem__, FILES.__getitem__)
    ).text()


@pytest.mark.parametrize(
    ("template", "text"),
    [
        # services
        ('{{ range service "web" }}{{ .Address }}:{{ .Port }} {{ end }}', "10.0.0.1:80 10.9.9.9:70 "),
        ('{{range service "web" "any"}}{{.Node}}={{.Status}} {{end}}', "n1=passing n2=critical n2=passing "),
        ('{{ range service "web|critical" }}{{ .Port }}{{ end }}', "90"),
        ('{{ range service "main.web@dc1~_agent" }}{{ .ID }}{{ end }}', "web"),
        ('{{ range service "web" "any" }}{{ .Checks.AggregatedStatus }} {{ end }}', "passing critical passing "),
        # paths that the HTTP API redirects
        ('{{ keyOrDefault "app//limit" "1" }} {{ key "//app/./a/../limit" }} {{ keyExists "app//no" }}', "10 10 false"),
        ('{{ range safeLs "app//a/" }}{{ .Key }}={{ .Path }} {{ end }}', "x=app/a/x y=app/a/y "),
        ('{{ len (tree "app//") }} {{ key "app//limit@dc2" }} {{ keyExists "//" }}', "5 20 false"),
        ('{{ key "odd//x" }} {{ range ls "odd//" }}{{ .Value }}{{ end }}', "exact exact"),
        # another datacenter
        ('{{ range service "v1.web@dc2~_agent|passing" }}{{ .Port }} {{ end }}', "8080 "),
        (
            '{{ key "app/limit@dc2" }} {{ keyOrDefault "app/limit@dc2" "5" }} {{ keyExists "app/limit@DC1" }}',
            "20 20 true",
        ),
        (
            '{{ range safeLs "app/@dc2" }}{{ .Key }}{{ end }} {{ range tree "app/@dc2" }}{{ .Key }}{{ end }}',
            "there there",
        ),
        (
            '{{ range services "@dc2" }}{{ .Name }}{{ end }} {{ range nodes "@dc2~_agent" }}{{ .Node }}{{ end }}',
            "far n2",
        ),
        ('{{ with node "n1@dc2" }}{{ .Node.Node }}{{ end }}', "n2"),
        (
            '{{ with index (service "web") 0 }}{{ .NodeMeta.rack }} {{ .ServiceMeta.v }}{{ .ServiceMeta.none }}{{ end }}',
            "r1 2",
        ),
        (
            '{{ range service "web" }}{{ .Weights.Passing }}/{{ .ServiceTaggedAddresses.wan.Address }} {{ end }}',
            "8/2.2.2.2 7/2.2.2.2 ",
        ),
        (
            '{{ range service "none" }}x{{ else }}server 127.0.0.1:65535; # nobody{{ end }}',
            "server 127.0.0.1:65535; # nobody",
        ),
        ('{{ range $i, $s := service "web" }}{{ if gt $i 0 }}, {{ end }}{{ $s.Port }}{{ end }}', "80, 70"),
        ("{{ range services }}{{ .Name }}{{ range .Tags }} {{ . }}{{ end }};{{ end }}", "db;web main v1;"),
        ('{{ range service "web" }}{{ if .Tags.Contains "main" }}{{ .Node }}{{ end }}{{ end }}', "n1"),
        ('{{ range service "web" }}{{ if .Tags | contains "main" }}{{ .Node }}{{ end }}{{ end }}', "n1"),
        ('{{ range $tag, $all := service "web" | byTag }}{{ $tag }}:{{ len $all }} {{ end }}', "main:1 v1:2 "),
        ("{{ range nodes }}{{ .Node }}={{ .Address }} {{ end }}", "n1=10.0.0.1 n2=10.0.0.2 "),
        (
            '{{ with node "n1" }}{{ .Node.Address }}{{ range .Services }} {{ .Service }}:{{ .Port }}{{ end }}{{ end }}',
            "10.0.0.1 web:80",
        ),
        (
            '{{ range service "web" }}{{ range .Ports }}{{ .Name }}:{{ .Port }}:{{ .Default }} {{ end }};{{ end }}',
            "http:80:true admin:81:false ;;",
        ),
        ('{{ range service "web" }}{{ toJSON . | regexMatch "Ports" }} {{ end }}', "true false "),
        ("{{ with node }}{{ range .Services }}{{ len .Ports }}{{ end }}{{ end }}", "2"),
        ("{{ with node }}{{ .Node.Address }}{{ end }}", "10.0.0.1"),
        ('{{ with node "none" }}x{{ else }}nobody{{ end }}', "nobody"),
        # keys
        ('{{ key "app/limit" }} {{ keyOrDefault "none" "5" }} {{ keyExists "none" }}', "10 5 false"),
        ('{{ range ls "app/" }}{{ .Key }}={{ .Value }} {{ end }}', "flag=true limit=10 "),
        ('{{ range tree "app" }}{{ .Key }} {{ end }}', "-old/x a/x a/y b/x flag limit "),
        ('{{ range ls "app/l" }}{{ .Key }} {{ end }}', "imit "),
        ('{{ range safeTree "/app/a" }}{{ .Key }} {{ end }}{{ len (safeLs "app/a/") }}', "x y 2"),
        ('{{ range tree "app/" }}{{ .Key }} {{ end }}', "a/x a/y b/x flag limit "),
        (
            '{{ range $name, $all := tree "app/" | byKey }}[{{ $name }}{{ range $all }} {{ .Key }}={{ .Value }}{{ end }}]{{ end }}',
            "[a x=1 y=2][b x=3]",
        ),
        ('{{ with key "conf" | parseJSON }}{{ .b.c }} {{ index .a 1 }} {{ .none }}{{ end }}', "d 2 <no value>"),
        ('{{ range $k, $v := (key "conf" | parseJSON).b }}{{ $k }}={{ $v }}{{ end }}', "c=d"),
        ('{{ if key "app/flag" | parseBool }}on{{ end }}', "on"),
        ('{{ (tree "app/" | explode).a.x }}', "1"),
        (
            '{{range $tag, $all := services | byTag}}{{if eq $tag "main"}}{{range $one := $all}}{{range service $one.Name}}'
            "{{.Name}}-{{.Node}} {{end}}{{end}}{{end}}{{end}}",
            "web-n1 web-n2 ",
        ),
        (
            '{{ $p := "app" }}{{ range $r := ls (print $p "/a") }}{{ $r.Key }}{{- if eq $r.Value "1" }} yes {{- else }} no{{ end }}'
            ";{{ end }}",
            "x yes;y no;",
        ),
        ('{{ print 1 2 "a" 3 }} {{ sockaddr "GetInterfaceIP \\"lo\\"" }}', "1 2a3 127.0.0.1"),
        (
            '{{ range service "web" }}{{ scratch.MapSet "m" .Node .Port }}{{ scratch.SetX "first" .Node }}{{ end }}'
            '{{ scratch.MapSetX "m" "n1" 1 }}{{ scratch.MapValues "m" }} {{ scratch.Get "first" }} {{ scratch.Key "none" }}',
            "[80 70] n1 false",
        ),
        (
            '{{ range $name, $all := service "web" | byMeta "v|int,os" }}{{ $name }}:{{ len $all }}{{ end }}',
            "00002__no_os_:2",
        ),
        (
            '{{ key "/app/limit@dc1" }} {{ range ls "app/@dc1" }}{{ .Key }} {{ end }}'
            '{{ with node "n1@dc1" }}{{ .Node.ID }}{{ end }}',
            "10 flag limit id1",
        ),
        ('{{ $tags := service "web" | byTag }}{{ len $tags.main }}{{ len $tags.none }}', "10"),
        ('{{ scratch.MapSet "m" "a/b" 1 }}{{ scratch.Get "m" | explodeMap | toJSON }}', '{"a":{"b":1}}'),
        (
            '{{ tree "app/" | explode | toYAML | indent 2 }}',
            '  a:\n    x: "1"\n    "y": "2"\n  b:\n    x: "3"\n  flag: "true"\n  limit: "10"',
        ),
        ('{{ key "conf" | parseJSON | toYAML }}', "a:\n- 1\n- 2\nb:\n  c: d"),
        ('{{ "a\\n\\nb" | indent 1 }}{{ " " | split "," | len }}', " a\n\n b0"),
        ('{{ "<a&b>" | toJSON }} {{ "<a&b>" | toUnescapedJSON }}', r'"\u003ca\u0026b\u003e" "<a&b>"'),
        ('{{ "a b/?" | urlquery }} {{ "??>" | base64URLEncode | base64URLDecode }}', "a+b%2F%3F ??>"),
        # pipes and conditions
        ('{{ "a b" | toUpper | replaceAll " " "-" | printf "%s=%05d|%q" "x" 7 }}', 'x=00007|"A-B"'),
        (
            '{{ "1,2" | split "," | join ";" }} {{ trimSpace " x " }} {{ "a-1" | regexReplaceAll "(\\\\w)-(\\\\d)" "$2$1" }}',
            "1;2 x 1a",
        ),
        ("{{ 5 | add 2 }} {{ 5 | subtract 2 }} {{ 7 | divide 2 }} {{ 7 | modulo 4 }}", "7 3 3 3"),
        ("{{ if and (eq 1 1) (not false) }}a{{ else if true }}b{{ else }}c{{ end }}", "a"),
        ('{{ if eq "x" "y" }}a{{ else if ne "x" "y" }}b{{ else }}c{{ end }}!', "b!"),
        ('{{ if or nil "" }}a{{ else }}c{{ end }}{{ and "x" "" "z" }}', "c"),
        ("{{ $n := 1 }}{{ range loop 3 }}{{ $n = $n | add . }}{{ end }}{{ $n }}", "4"),
        (
            "{{ range loop 1 9 }}{{ if eq . 3 }}{{ continue }}{{ end }}{{ if gt . 4 }}{{ break }}{{ end }}{{ . }}{{ end }}",
            "124",
        ),
        ('{{ define "row" }}<{{ . }}>{{ end }}{{ range loop 2 }}{{ template "row" . }}{{ end }}', "<0><1>"),
        # Go's semantics
        ('{{ if regexMatch "^[[:alpha:]]+$" "web" }}yes{{ end }} {{ "a b" | regexReplaceAll " " "\\\\" }}', "yes a\\b"),
        ('{{ 1234567.5 }} {{ "1e6" | parseFloat }} {{ 3.0 }} {{ printf "%.1f" 2.25 }}', "1.2345675e+06 1e+06 3 2.2"),
        (
            '{{ $x := parseJSON `{"m": 1073741824}` }}{{ $x.m }} {{ $x.m | divide 3 }}',
            "1073741824 3.579139413333333e+08",
        ),
        ('{{ "\\xc3\\xbc" }}{{ len "ü" }}{{ 0x1F }} {{ 017 }} {{ 1_000 }}', "ü231 15 1000"),
        ("a\u00a0{{- 1 -}}\t b", "a\u00a01b"),
        ("{{ $n := node `none` }}{{ $n.Node.Address }}", "<no value>"),
        # further functions of consul-template
        (
            '{{ define "row" }}<{{ . }}>{{ end }}{{ executeTemplate "row" 1 | trimSuffix ">" }}{{ executeTemplate "row" }}',
            "<1<<no value>>",
        ),
        ('{{ "a=1;b=2=3;c" | splitToMap ";" "=" | toJSON }}', '{"a":"1","b":"2=3"}'),
        (
            '{{ range $port, $all := service "web" | byPort }}{{ $port }}:{{ (index $all 0).Node }} {{ end }}',
            "70:n2 80:n1 ",
        ),
        ('{{ mergeMap (parseJSON `{"a": 1}`) (parseJSON `{"a": 2, "b": 3}`) | toJSON }}', '{"a":1,"b":3}'),
        ('{{ range service "web" }}{{ .Tags | sprig_join "," | sprig_default "none" }};{{ end }}', "main,v1;v1;"),
        ('{{ datacenters }} {{ file "note" | len }} {{ hmacSHA256Hex "a" "b" | sprig_trunc 8 }}', "[dc1] 12 cb448b44"),
        ('{{ containsNotAll (split "," "a,b") (split "," "a") }}', "true"),
        # syntax
        ("a {{- /* a }} note */ -}} b\n{{- 1 -}}\n c", "ab1c"),
        ('{{ "{{ x }}" }}{{ `"raw"` }}{{ \'a\' }}', '{{ x }}"raw"97'),
        ("plain } text { 100%", "plain } text { 100%"),
        (
            '{{ . }}{{ printf "%v" (loop 2) }} {{ toJSON (key "conf" | parseJSON) }}',
            '<no value>[0 1] {"a":[1,2],"b":{"c":"d"}}',
        ),
    ],
)
def test_template_renders_like_consul_template(template: str, text: str) -> None:
    assert text_of(template) == text


CONSUL_TEMPLATE = """
add base64Decode base64Encode base64URLDecode base64URLEncode byKey byMeta byPort byTag caLeaf caRoots connect contains containsAll
containsAny containsNone containsNotAll datacenters divide env envOrDefault executeTemplate explode explodeMap exportedServices
file hmacSHA256Hex in indent join key keyExists keyOrDefault loop ls maximum md5sum mergeMap mergeMapWithOverride minimum modulo
multiply mustEnv node nodes nomadService nomadServices nomadVar nomadVarExists nomadVarList nomadVarListSafe parseBool parseFloat
parseInt parseJSON parseUint parseYAML partitions peerings pkiCert plugin regexMatch regexReplaceAll replaceAll safeLs safeTree
scratch secret secrets service services sha256Hex sockaddr split splitToMap spew_dump spew_printf spew_sdump spew_sprintf subtract
timestamp toJSON toJSONPretty toLower toTOML toTitle toUnescapedJSON toUnescapedJSONPretty toUpper toYAML tree trim trimPrefix
trimSpace trimSuffix writeToFile sprig_upper sprig_uuidv4 sprig_snakecase
and call eq ge gt html index js le len lt ne not or print printf println slice urlquery
"""


def test_consul_template_functions_are_supported_or_refused_by_name() -> None:
    require_known(dict.fromkeys(CONSUL_TEMPLATE.split(), 1))
    with pytest.raises(TemplateError, match="line 7: there is no function servce"):
        require_known({"key": 1, "servce": 7})


def test_maintenance_is_a_separate_status() -> None:
    checks = [
        q.CheckInfo("n1", CheckDefinition(id_, id_, status), "web", (), 1, 1)
        for id_, status in (("_service_maintenance:web", "critical"), ("c", "critical"))
    ]
    entry = instance(N1, "passing", 80)
    health = q.Health((q.HealthEntry(N1, entry.service, tuple(checks)), instance(N2, "critical", 90)))
    for statuses, ports in (
        ("maintenance", "80"),
        ("critical", "90"),
        ("any", "8090"),
        ("critical,maintenance", "8090"),
    ):
        text = f'{{{{ range service "web|{statuses}" }}}}{{{{ .Port }}}}{{{{ end }}}}'
        assert Evaluation(parse(text), functions(lambda query: health, str, FILES.__getitem__)).text() == ports


@pytest.mark.slow
def test_random_templates_render_like_go() -> None:
    different = []
    for line in TEMPLATES.read_text(encoding="utf-8").splitlines():
        template, go = json.loads(line)
        try:
            ours = text_of(template)
        except TemplateError:
            ours = None
        if ours != (None if "fault" in go else go.get("written", "")):
            different.append((template, ours, go))
    assert not different


@pytest.mark.parametrize(
    ("layout", "text"),
    [
        ("2006-01-02T15:04:05Z07:00", "2026-03-04T17:06:07Z"),
        ("Mon Jan _2 15:04:05 MST 2006", "Wed Mar  4 17:06:07 UTC 2026"),
        ("Monday, 2 January 06 3:04pm", "Wednesday, 4 March 26 5:06pm"),
        ("02/01/2006 03.04 PM -0700", "04/03/2026 05.06 PM +0000"),
        ("20060102150405.000 .999", "20260304170607.089 .089"),
        ("Janet at 1", "Janet at 3"),
    ],
)
def test_time_layouts_match_go(layout: str, text: str) -> None:
    assert go_time(layout, MOMENT) == text


def test_random_time_layouts_match_go() -> None:
    for line in TIMES.read_text(encoding="utf-8").splitlines():
        layout, go = json.loads(line)
        assert (layout, go_time(layout, MOMENT)) == (layout, go.get("written", ""))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("a\n{{ range service }}", "line 2: .* no end"),
        ("{{ if true }}{{ else }}", "line 1: .* no end"),
        ("{{ end }}", "closes nothing"),
        ("x\n\n{{ key ", "line 3: an action is not closed"),
        ('{{ "a }}', "not closed"),
        ("{{ (1 }}", "bracket"),
        ("{{ 1 | }}", "missing"),
        ("{{ ? }}", r"\? can't be read"),
        ("\n{{ secret }}", "line 2: there is no function secret here: Vault is not supported"),
        ("\n{{ parseYAML `a` }}", "line 2: there is no function parseYAML here: .* use parseJSON"),
        ("{{ sprig_randAlpha 3 }}", "its result differs each time"),
        ("{{ regexMatch `[` `a` }}", r"line 1: error parsing regexp: missing closing \]"),
        ("{{ break }}", "is outside a loop"),
        ("{{ range loop 1 }}{{ else foo }}{{ end }}", "foo can't follow else"),
        ('{{ if eq 1 "1" }}{{ end }}', "line 1: 1 and 1 have different types"),
        ('{{ "yes" | parseBool }}', "neither true nor false"),
        ('{{ "1_0" | parseInt }}', "is not a valid number"),
        ('{{ printf "%d" "a" }}', "%d can't show a"),
        ('{{ define "a" }}{{ template "a" }}{{ end }}{{ template "a" }}', "templates include each other endlessly"),
        ('{{ file "none" }}', "line 1: "),
        ("{{ $x }}", "no variable"),
        ('{{ range service "web" }}{{ .Adress }}{{ end }}', "no field Adress; there are Node,"),
        ("{{ range loop 11 }}{{ range loop 11 }}{{ end }}{{ end }}", "iterations"),
        ('{{ template "none" }}', "no template none"),
        ("{{ 1 | divide 0 }}", "line 1: division by zero"),
        *(
            ('\n{{ $m := sprig_set (sprig_dict "a" 1) 0 2 }}' + use, "line 2: a map has keys of different types")
            for use in (
                "{{ $m }}",
                "{{ range $m }}{{ end }}",
                '{{ scratch.Set "m" $m }}{{ scratch.MapValues "m" }}',
                *(f"{{{{ {name} $m }}}}" for name in ("toJSON", "toYAML", "toTOML", "sprig_keys", "sprig_values")),
            )
        ),
        ('\n{{ $m := sprig_dict }}{{ sprig_set $m "a" $m }}', "line 2: nesting exceeds"),
        ('{{ key "none" }}', "no key 'none'"),
        ('{{ range safeTree "none/" }}{{ end }}', "no keys that begin with 'none/'"),
        ('{{ range safeLs "app/a" }}{{ end }}{{ range safeLs "none" }}{{ end }}', "no keys that begin with 'none'"),
        ('{{ service "web|passng" }}', "line 1: 'passng' is not a service status: expected one of any, passing,"),
        ('{{ service "web" "passing" "up" }}', "'up' is not a service status"),
        ('{{ service "web?ns=a" }}', "is not a valid service"),
    ],
)
def test_template_error_names_its_line(template: str, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TEMPLATE_ITERATIONS", limits.TEMPLATE_ITERATIONS._replace(size=100))
    with pytest.raises(Exception, match=reason) as error:
        text_of(template)
    assert isinstance(error.value, TemplateError)


def test_rendering_collects_queries_until_all_results_are_known(tmp_path: Path) -> None:
    file = tmp_path / "web.ctmpl"
    file.write_bytes(b'\xef\xbb\xbf{{ range service "web" }}{{ .Port }}{{ end }}\r\n{{ key "late" }}')
    template = ConsulTemplate(file, str)
    nothing = template.render(lambda query: None)
    assert (nothing.whole, nothing.queries) == (False, {q.ServiceHealth("web"), q.KvGet("late")})
    failed = template.render(lookup)
    assert failed == Rendering("", nothing.queries, True, f"{file} can't be rendered: there is no key 'late'")
    late = q.KvPairs((q.KvPair("late", b"now", 0, 1, 1, 0, 1),))
    done = template.render(lambda query: late if query == q.KvGet("late") else lookup(query))
    assert done.text == "8070\nnow"
    file.write_text("{{ if }}")
    with pytest.raises(ConfigError, match=r"web\.ctmpl, line 1: "):
        ConsulTemplate(file, str)

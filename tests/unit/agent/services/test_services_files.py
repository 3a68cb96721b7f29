"""Service definition files in TOML, and in Consul's JSON and HCL."""

import json
from pathlib import Path

import pytest

from coordd.messages.check import CheckSpec
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import NO_REGISTRATIONS, Registrations
from coordd_agent.services.services_files import read_files


def load(directory: Path, **files: str) -> tuple[Registrations, dict[str, str]]:
    """Write and load files, such as `web.json` for `web_json`. Return the registrations, and the errors by file name."""
    for name, text in files.items():
        (directory / ".".join(name.rsplit("_", 1))).write_text(text)
    read = read_files(directory)
    known, refused = apply_files(NO_REGISTRATIONS, read.contents, read.errors)
    return known, {Path(file).name: error for file, error in {**read.errors, **refused}.items()}


JSON = """{
  "service": {
    "name": "redis", "id": "redis-1", "tags": ["primary"], "port": 8000, "address": "10.0.0.7",
    "meta": {"version": "4"}, "enable_tag_override": true, "weights": {"passing": 5, "warning": 1},
    "tagged_addresses": {"wan": {"address": "198.18.0.53", "port": 80}}, "token": "233b604b",
    "checks": [
      {"args": ["/usr/local/bin/check_redis.py"], "interval": "10s"},
      {"id": "api", "name": "HTTP API on port 5000", "http": "https://localhost:5000/health", "tls_skip_verify": true,
       "method": "POST", "header": {"X-A": ["b", "c"]}, "body": "{}", "interval": "1m30s", "timeout": "1s",
       "success_before_passing": 2, "failures_before_critical": 3, "deregister_critical_service_after": "90m"}
    ]
  }
}"""
HCL = """
# The same in HCL, with blocks.
service {
  name = "redis"
  id = "redis-1"
  tags = ["primary"]
  port = 8000
  address = "10.0.0.7"
  meta = { version = "4" }
  enable_tag_override = true
  weights {
    passing = 5
    warning = 1
  }
  tagged_addresses {
    wan = { address = "198.18.0.53", port = 80 }
  }
  token = "233b604b"
  check {
    args = ["/usr/local/bin/check_redis.py"]
    interval = "10s"
  }
  check {
    id = "api"
    name = "HTTP API on port 5000"
    http = "https://localhost:5000/health"
    tls_skip_verify = true
    method = "POST"
    header { X-A = ["b", "c"] }
    body = "{}"
    interval = "1m30s"
    timeout = "1s"
    success_before_passing = 2
    failures_before_critical = 3
    deregister_critical_service_after = "90m"
  }
}
"""


def camel(document: object) -> object:
    """Return the document with its field names in CamelCase."""
    if isinstance(document, list):
        return [camel(value) for value in document]
    if not isinstance(document, dict):
        return document
    short = {"id": "ID", "http": "HTTP", "tls_skip_verify": "TLSSkipVerify"}
    keep = {"meta", "header", "tagged_addresses"}
    return {
        short.get(name, "".join(part.capitalize() for part in name.split("_"))): value if name in keep else camel(value)
        for name, value in document.items()
    }


def test_json_hcl_and_camel_case_are_equivalent(tmp_path: Path) -> None:
    results = []
    for number, files in enumerate(
        ({"a_json": JSON}, {"a_hcl": HCL}, {"a_json": json.dumps(camel(json.loads(JSON)))}, {"a_hcl": JSON})
    ):
        directory = tmp_path / str(number)
        directory.mkdir()
        known, errors = load(directory, **files)
        assert not errors
        results.append((known.services["redis-1"].definition, {key: item.spec for key, item in known.checks.items()}))
    service, checks = results[0]
    assert (service.name, service.port, service.tags, service.meta) == ("redis", 8000, ("primary",), {"version": "4"})
    assert (service.weight_passing, service.enable_tag_override) == (5, True)
    assert service.tagged_addresses["wan"] == ("198.18.0.53", 80)
    assert set(checks) == {"service:redis-1:1", "api"}
    assert checks["service:redis-1:1"].script == ("/usr/local/bin/check_redis.py",)
    assert checks["api"] == CheckSpec(
        id="api",
        name="HTTP API on port 5000",
        http="https://localhost:5000/health",
        method="POST",
        headers={"User-Agent": "Consul Health Check", "X-A": "b, c"},
        body="{}",
        tls_skip_verify=True,
        interval_ms=90_000,
        timeout_ms=1_000,
        success_before_passing=2,
        failures_before_critical=3,
        deregister_critical_service_after_ms=5_400_000,
        follow_redirects=checks["api"].follow_redirects,
    )
    assert all(item == results[0] for item in results)


def test_lists_and_standalone_checks(tmp_path: Path) -> None:
    known, errors = load(
        tmp_path,
        services_json='{"services": [{"name": "a"}, {"name": "b", "check": {"tcp": "localhost:1", "interval": "5s"}}]}',
        checks_json='{"checks": [{"name": "disk", "ttl": "1m"}, {"id": "d", "name": "deep", "service_id": "a", "ttl": "1m"}]}',
        check_hcl='check = {\n  id = "mem"\n  name = "memory"\n  ttl = "30s"\n}',
    )
    assert not errors
    assert set(known.services) == {"a", "b"}
    assert {key: check.service_id for key, check in known.checks.items()} == {
        "service:b": "b",
        "disk": "",
        "d": "a",
        "mem": "",
    }


def test_file_defaults_and_check_order_match_consul(tmp_path: Path) -> None:
    known, errors = load(
        tmp_path,
        a_json='{"service": {"name": "a", "check": {"name": "alone", "ttl": "1m"}, "checks": [{"name": "listed", "ttl": "1m"}]}}',
        b_hcl='service {\n  name = "b"\n  weights { warning = 0 }\n}',
        c_json='{"service": {"name": "c", "Weights": {"Passing": 5}}}',
        d_json='{"service": {"name": "d", "tagged_addresses": {"lan_ipv4": {"address": "::1"}}}}',
    )
    assert [item.spec.name for item in known.checks.values()] == ["listed", "alone"]
    weights = {
        key: (item.definition.weight_passing, item.definition.weight_warning) for key, item in known.services.items()
    }
    assert weights == {"a": (1, 1), "b": (1, 0), "c": (5, 1)}
    assert errors == {"d.json": 'service: Service tagged address "lan_ipv4" must be a valid ipv4 address'}


def test_list_with_one_value_is_read_as_that_value(tmp_path: Path) -> None:
    """Converters from HCL to JSON write objects this way, and Consul's documentation has such examples."""
    known, errors = load(
        tmp_path,
        a_json="""{"service": [{"id": "redis", "name": ["redis"], "port": [80], "tags": ["primary"], "weights": [{"passing": 5}],
          "meta": [{"custom": "value"}], "tagged_addresses": [{"lan": [{"address": "10.0.0.5", "port": 8000}]}],
          "connect": [{"sidecar_service": [{}]}],
          "check": [{"http": "http://h/", "interval": "10s", "header": [{"X-A": ["b"]}]}]}]}""",
        twice_hcl='service {\n  name = "b"\n  meta { a = "1" }\n  meta { b = "2" }\n}',
    )
    assert list(errors) == ["twice.hcl"]
    redis = known.services["redis"].definition
    assert (redis.name, redis.port, redis.tags, redis.weight_passing) == ("redis", 80, ("primary",), 5)
    assert (redis.meta, redis.tagged_addresses["lan"]) == ({"custom": "value"}, ("10.0.0.5", 8000))
    assert known.checks["service:redis"].spec.headers["X-A"] == "b"


def test_node_check_needs_an_id_or_a_name(tmp_path: Path) -> None:
    known, errors = load(
        tmp_path, a_hcl='check = {\n  id = "web-alias"\n  alias_service = "web"\n}', b_json='{"check": {"ttl": "1m"}}'
    )
    assert known.checks["web-alias"].spec.name == "web-alias"
    assert errors == {"b.json": "check: Missing check name"}


def test_repeated_service_and_check_blocks_are_all_read(tmp_path: Path) -> None:
    a, b = '{"name": "a", "check": {"ttl": "1m"}, "Check": {"ttl": "2m"}}', '{"name": "b"}'
    for number, (ending, text) in enumerate(
        [
            ("json", f'{{"service": {a}, "service": {b}}}'),
            ("json", f'{{"service": {a}, "Service": [{b}]}}'),
            ("hcl", f'{{"service": {a}, "service": {b}}}'),
            ("hcl", f"service = {a}\nservice = {b}"),
            ("hcl", f'service {{ name = "a", check {{ ttl = "1m" }}, check {{ ttl = "2m" }} }}\nservice {b}'),
        ]
    ):
        directory = tmp_path / str(number)
        directory.mkdir()
        known, errors = load(directory, **{f"x_{ending}": text})
        assert (set(known.services), set(known.checks), errors) == ({"a", "b"}, {"service:a:1", "service:a:2"}, {})


@pytest.mark.parametrize(
    ("inside", "name"),
    [
        ('"port": 1, "port": 2', "port"),
        ('"port": 1, "Port": 2', "port"),
        ('"meta": {"k": "1", "k": "2"}', "k"),
        ('"check": {"ttl": "1m", "TTL": "2m"}', "ttl"),
        ('"weights": {"passing": 1, "Passing": 2}', "passing"),
    ],
)
def test_repeated_value_is_an_error(tmp_path: Path, inside: str, name: str) -> None:
    text = f'{{"service": {{"name": "a", {inside}}}}}'
    known, errors = load(tmp_path, a_json=text, b_hcl=text, c_hcl=f"service = {text[12:-1]}")
    assert not known.services
    assert set(errors) == {"a.json", "b.hcl", "c.hcl"}
    assert all(error.endswith(f"{name} is given twice") for error in errors.values()), errors


def test_repeated_list_is_concatenated_in_hcl_but_not_in_json(tmp_path: Path) -> None:
    """Consul concatenates in HCL too. In JSON it silently drops the first list."""
    known, errors = load(
        tmp_path,
        a_hcl='service {\n name = "a"\n tags = ["x"]\n tags = ["y", "z"]\n}',
        b_json='{"service": {"name": "b", "tags": ["x"], "tags": ["y"]}}',
    )
    assert known.services["a"].definition.tags == ("x", "y", "z")
    assert errors["b.json"].endswith("tags is given twice")


def test_consul_file_accepts_an_invalid_check_target(tmp_path: Path) -> None:
    """As in Consul, the service is registered and its check is critical."""
    known, errors = load(
        tmp_path,
        a_json='{"service": {"name": "a", "check": {"http": "localhost/health", "interval": "5s"}}}',
        b_toml='[[services]]\nname = "b"\n[[services.checks]]\nhttp = "localhost/health"',
    )
    assert set(known.services) == {"a"}
    assert "must be a URL with http:// or https://" in errors["b.toml"]


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("a_json", '{"service": {"name": "a", "port": 8080.0, "check": {"ttl": 30}}}'),
        ("a_json", '{"service": {"name": "a", "port": 8.08e3, "check": {"TTL": 30000000000}}}'),
        ("a_hcl", 'service {\n name = "a"\n port = 8080.0\n check { ttl = 30.0 }\n}'),
    ],
)
def test_floats_and_numeric_durations_are_accepted(tmp_path: Path, file: str, text: str) -> None:
    known, errors = load(tmp_path, **{file: text})
    assert not errors
    assert (known.services["a"].definition.port, known.checks["service:a"].spec.ttl_ms) == (8080, 30_000)


def test_consul_agent_settings_are_ignored_and_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Teams copy their Consul configuration directory unchanged."""
    known, errors = load(
        tmp_path,
        consul_hcl='datacenter = "dc1"\ndata_dir = "/opt/consul"\nretry_join = ["10.0.0.1"]\nports { http = 8500 }',
        web_hcl='service {\n  name = "web"\n  port = 80\n  connect { sidecar_service {} }\n}\nencrypt = "x"',
        db_json='{"services": [{"name": "db"}, {"name": "db-proxy", "kind": "connect-proxy", "port": 1, "proxy": {}}]}',
    )
    assert not errors
    assert set(known.services) == {"web", "db"}
    assert "services[1] is skipped: there is no service mesh for a connect-proxy" in caplog.text
    assert "ignoring data_dir, datacenter, ports, retry_join" in caplog.text
    assert "without its Connect settings" in caplog.text


@pytest.mark.parametrize(
    ("file", "text", "complaint"),
    [
        ("a_json", "{", "is not valid JSON: line 1, column 2: unexpected end of input"),
        ("a_json", '{"name": "a", "port": 80}', 'a definition must be wrapped in its type, as in {"service": '),
        (
            "a_json",
            '{"service": {"name": "a", "meta": {"b": 1}}}',
            'meta = {"b": 1}: each value must be a string (line 1)',
        ),
        ("a_toml", "", "is empty, possibly after a failed save"),
        ("a_toml", "\ufeff", "is empty, possibly after a failed save"),
        ("a_hcl", "\ufeff", "is empty, possibly after a failed save"),
        ("a_json", "[]", "must be an object with service, services, check or checks"),
        ("a_json", '{"service": {"port": 1}}', "service: Missing service name"),
        (
            "a_json",
            '{"service": {"name": "a", "prot": 1}}',
            "service: prot is not a known setting; the nearest is port (line 1)",
        ),
        (
            "a_json",
            '{"service": {"name": "a", "checks": [{"args": ["a"]},\n {"Script": "a"}]}}',
            "service: checks[1].script is not a known setting; the nearest is script_args (line 2)",
        ),
        (
            "a_hcl",
            'service "web" {\n  port = 80\n}',
            'web is not a known setting; put the name inside the block, as in name = "web"',
        ),
        ("a_json", '{"services": [{"name": "a"}, {"name": "a"}]}', "two services in this file have the id a"),
        (
            "a_json",
            '{"services": [{"name": "a"}, {"name": "b", "port": "x"}]}',
            'services[1]: port = "x": must be a whole number',
        ),
        ("a_json", '{"service": {"name": "a", "tags": "x"}}', 'service: tags = "x": must be a list'),
        (
            "a_hcl",
            'service {\n  name = "a"\n  port = "8080"\n}',
            'service: port = "8080": must be a whole number (line 3)',
        ),
        ("a_json", '{"check": {"name": "c", "http": "http://h/"}}', "check: Invalid check: Interval must be > 0"),
        (
            "a_json",
            '{"check": {"name": "c", "ttl": "1x"}}',
            'check: ttl = "1x": must be a duration such as "10s" or "1m30s" (line 1)',
        ),
        ("a_hcl", "service {\n  name = \n}", "is not valid HCL: line 2"),
    ],
)
def test_invalid_file_is_reported_and_others_are_loaded(tmp_path: Path, file: str, text: str, complaint: str) -> None:
    known, errors = load(tmp_path, good_json='{"service": {"name": "good"}}', **{file: text})
    assert set(known.services) == {"good"}
    assert complaint in errors[file.replace("_", ".")]


def test_named_ports_are_the_same_in_each_format(tmp_path: Path) -> None:
    known, errors = load(
        tmp_path,
        a_toml='[[services]]\nname = "a"\nports = ["metrics=90", "http=80=default"]',
        b_json='{"service": {"name": "b", "ports": [{"name": "metrics", "port": 90},'
        ' {"name": "http", "port": 80, "default": true}]}}',
        c_hcl='service {\nname = "c"\nports = [{name = "metrics", port = 90}, {name = "http", port = 80, default = true}]}',
        d_toml='[[services]]\nname = "d"\nports = ["a=1", "A=2"]',
        e_toml='[[services]]\nname = "e"\nports = ["8080"]',
        f_toml='[[services]]\nname = "f"\nport = 80\nports = ["a=1"]',
    )
    loaded = {name: (service.definition.port, service.later) for name, service in known.services.items()}
    assert loaded == dict.fromkeys("abc", (80, {"ports": ("metrics=90", "http=80=default")}))
    assert "the port name A is used twice (line 3)" in errors["d.toml"]
    assert "'8080' is not NAME=PORT" in errors["e.toml"]
    assert "as in main=80=default" in errors["f.toml"]


@pytest.mark.parametrize("count", [1, 2])
def test_block_is_a_list_of_one(tmp_path: Path, count: int) -> None:
    ports = "".join(
        f'ports {{\nname = "p{n}"\nport = {80 + n}\ndefault = {json.dumps(not n)}\n}}\n' for n in range(count)
    )
    checks = 'checks {\nttl = "1s"\n}\n' * count
    known, errors = load(tmp_path, a_hcl=f'services {{\nname = "a"\n{ports}{checks}}}')
    assert not errors
    assert "p0=80=default" in repr(known)


def test_only_a_block_is_taken_for_a_misspelled_definition(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    known, _ = load(tmp_path, a_hcl='server = true\nservce {\nname = "a"\n}')
    assert [file.content.misspelled for file in known.files.accepted.values()] == [("servce",)]
    assert "ignoring server\n" in caplog.text

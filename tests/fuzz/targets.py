"""The table of fuzz targets."""

from h2.exceptions import H2Error
from hpack import HPACKError

from coordd.errors import ConfigError, InvalidError, TransportError
from coordd_agent.etcd.connection.json_form import JsonFormError
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.services.consul_json import JsonError
from coordd_cli.watching.go.go_template import TemplateError
from tests.fuzz import archives as a
from tests.fuzz import connections as c
from tests.fuzz import dns_messages as d
from tests.fuzz import languages as t
from tests.fuzz.target import Target

_ROWS = (
    Target("filter", t.run_filter, (InvalidError,), t.filter_seeds, t.FILTER_WORDS),
    Target("pattern", t.run_pattern, (InvalidError,), t.pattern_seeds, t.PATTERN_WORDS, max_bytes=1100),
    Target("query-template", t.run_query_template, (InvalidError,), t.query_template_seeds, t.QUERY_TEMPLATE_WORDS),
    Target("hcl", t.run_hcl, (ValueError,), t.hcl_seeds, t.HCL_WORDS),
    Target("acl-rules", t.run_rules, (InvalidError,), t.rule_seeds, t.RULE_WORDS),
    Target("go-template", t.run_go_template, (TemplateError,), t.go_template_seeds, t.GO_TEMPLATE_WORDS),
    Target("go-call", t.run_go_call, (TemplateError,), t.go_call_seeds, t.GO_CALL_WORDS, max_bytes=6),
    Target("consul-json", t.run_consul_json, (JsonError,), t.consul_json_seeds, t.JSON_WORDS),
    Target("etcd-json", t.run_etcd_json, (JsonFormError,), t.etcd_json_seeds, t.JSON_WORDS),
    Target("dns-query", d.run_query, (), d.query_seeds, d.DNS_WORDS, max_bytes=1024, quick_runs=1500),
    Target("dns-recursor", d.run_recursor, (), d.response_seeds, d.DNS_WORDS, quick_runs=300),
    Target("dns-client", d.run_client, (TransportError,), d.response_seeds, d.DNS_WORDS),
    Target("hpack", c.run_hpack, (HPACKError,), c.hpack_seeds, c.HPACK_WORDS),
    Target("http2", c.run_http2, (), c.http2_seeds, c.HTTP2_WORDS, max_bytes=20_000, quick_runs=400),
    Target("protobuf", c.run_protobuf, (EtcdError,), c.protobuf_seeds, c.PROTOBUF_WORDS, max_bytes=4096),
    Target("grpc-check", c.run_health_check, (OSError, ValueError, H2Error), c.health_seeds, c.HTTP2_WORDS),
    Target("http1", c.run_http1, (), c.http1_seeds, c.HTTP1_WORDS, max_bytes=20_000),
    Target("backup", a.run_backup, (InvalidError,), a.backup_seeds, a.BACKUP_WORDS, quick_runs=300),
    Target("tar", a.run_tar, (InvalidError,), a.tar_seeds, a.TAR_WORDS, quick_runs=300),
    Target("backup-log", a.run_log, (InvalidError,), a.log_seeds, a.MSGPACK_WORDS),
    Target("consul-snapshot", a.run_consul_snapshot, (ConfigError,), a.consul_snapshot_seeds, a.MSGPACK_WORDS),
)
TARGETS = {target.name: target for target in _ROWS}

"""Intended differences from Consul, and differences between Debian's Consul (1.8) and later versions."""

import re
from typing import NamedTuple

from tests.compat.differential.differences import Difference
from tests.compat.differential.steps import Step

__all__ = ["is_accepted"]


class Accepted(NamedTuple):
    request: str
    """A pattern that matches the start of the request, as `Step` prints it."""
    difference: str
    """A pattern that matches the whole printed difference."""
    reason: str


_CATALOG = "GET /v1/(catalog|health|query)/|PUT /v1/txn"
_SOA = r"consul. \d+ IN SOA .*"
_ONLY_OUR_SOA = rf"body.authority: Consul \[\], coordd \['{_SOA}'\]"
_UNKNOWN_ADDRESS = "an unknown address is not a server failure"
_OTHER_FAMILY = "later versions put an address of the other family in the additional section"
_ALIAS_TTL = "the target of a node's CNAME has the TTL of the node's record"
_WANTED = "a CNAME is followed only by addresses of the requested family"
_ONLY_TYPE = "an answer has only CNAMEs and records of the requested type"
_OTHER_TYPES = "DNS .*'type': '(TXT|PTR|CNAME|MX|HTTPS)'"
_CNAME = r"'[^']+ IN CNAME \S+'"

_OF_TRANSACTIONS = (
    Accepted(
        "(PUT|POST) /v1/(txn|session/create|query|operator|coordinate)",
        r"body: Consul '(.*json: cannot unmarshal \w+)( .+)? into Go .*', coordd '\1( .+)? into Go .*'",
        "names of Go's types",
    ),
    Accepted(
        "(PUT|GET) /v1/(txn|query/.*/ex)",
        r"body\.(Backend|NotModified): Consul nothing, coordd (0|False)",
        "later versions have it",
    ),
    Accepted(_CATALOG, r"body.*\.Type: Consul '', coordd 'tcp'", "checks that a transaction makes have a kind too"),
    Accepted("PUT /v1/txn.*'N1'", r".*\.ModifyIndex: .*", "another spelling of a node's name changes nothing"),
    Accepted("GET /v1/health/node/", "index: Consul 'as before', coordd 'higher'", "the node's services have changed"),
    Accepted("PUT /v1/txn", r".*\.Tags: Consul \[\], coordd None", "an empty list is kept as none"),
    Accepted("PUT /v1/txn.*{}", ".*OpIndex.*", "an operation without anything in it is counted"),
    Accepted(_CATALOG, r".*\.ServiceName: Consul '.+', coordd ''", "it follows from the service's id"),
    Accepted("PUT /v1/txn", ".*Invalid service address.*", "a service without a name is refused for that alone"),
)

_ACL = "(GET|PUT) /v1/acl/"
_OF_ACCESS_CONTROL = (
    Accepted("", "body: Consul 'Permission denied.*, coordd .Permission denied: .*", "it says what the token lacks"),
    Accepted(_ACL, r"body: Consul '(.* cannot unmarshal) .*', coordd '\1 .*'", "names of Go's types"),
    Accepted(
        "(GET|PUT) /v1/(agent|catalog/deregister)",
        "status: Consul 403, coordd 404",
        "what the token may not see does not exist for it",
    ),
    Accepted(
        "PUT /v1/catalog/register",
        "(status: Consul 200, coordd 403|body: Consul True, coordd '')",
        "a write without effect needs permission too",
    ),
    Accepted(
        "PUT /v1/txn .*'(Service|Check)': .*'delete'",
        "(status|body.*): .*",
        "it needs the permissions of /v1/catalog/deregister, not those on a name that the client supplies",
    ),
    Accepted(
        "GET /v1/catalog/node/",
        r"body\.Services(\.[^.]+)?: .*",
        "until 1.10 Consul authorized a service's id, not its name",
    ),
    Accepted(
        "(GET /v1/acl/policy/|PUT .*/clone)", "(status|body): Consul (403|'ACL not found'), coordd .*", "as in 1.21"
    ),
    Accepted("GET /v1/acl/tokens", r"body.*\.SecretID: Consul nothing, coordd .*", "later versions show it"),
    Accepted(
        "GET /v1/acl/token", r"body.*\.Description: Consul 'Master Token', coordd .*", "its name in later versions"
    ),
    Accepted("GET /v1/acl/polic", r"body.*\.Rules: Consul '\\nacl = .*", "the built-in policy in other words"),
    Accepted(
        _ACL, "body: Consul .(.*)Only alphanumeric .*, coordd .\\1Only lowercase .*", "the text of later versions"
    ),
    Accepted(
        _ACL, "body: Consul .(Failed to parse ACL rules:|Invalid [a-z]+ policy:) .*, coordd .\\1 .*", "in plainer words"
    ),
    Accepted(
        _ACL,
        "body: Consul .Invalid .*: .*Name.*, coordd 'failed acl .* lookup: .*",
        "of several errors, another is reported",
    ),
    Accepted(
        r"GET /v1/acl/\w+\?(policy|role)", r"body: Consul \[.*\], coordd \[\]", "Consul still finds removed links"
    ),
    Accepted(
        "PUT /v1/txn",
        r"body.Results: Consul \[.*, coordd nothing",
        "Consul shows a service to any token that may read its node",
    ),
    Accepted(r"PUT /v1/acl/token.*'ExpirationTTL': [\[{]", "(status|body): .*", "a list is no duration"),
    Accepted("PUT /v1/acl/token", "body: Consul .*parsing time .*", "in other words"),
    Accepted(
        "PUT /v1/acl/(policy|role)/",
        r"(status: Consul 500.*|headers.Content-Type: Consul 'text.*|"
        "body: Consul '.* already exists', coordd ({|'Failed to parse).*)",
        "a name may get other capitals",
    ),
    Accepted(
        "PUT /v1/acl/policy/0000",
        "body: Consul '(.* already exists|Changing the Datacenters .*)', coordd 'Changing .* not permitted'",
        "of several errors, another is reported",
    ),
    Accepted("GET /v1/acl/policies", r"body.*\.Datacenters: Consul \[\], coordd None", "an empty list is kept as none"),
    Accepted(
        "PUT /v1/acl/policy/ ",
        "body: Consul 'Bad request: Policy ID in URL.*, coordd 'Bad request: Cannot specify the ID .*",
        "without an id it creates one",
    ),
    Accepted(
        r"(GET|PUT) /v1/acl/(role|token)",
        r"body.*\.(Policies|Roles)\[.\]\.Name: .*",
        "a link has its target's present name",
    ),
    Accepted(
        "PUT /v1/acl/role",
        "body: Consul '(Service|Node) identity .*', coordd 'No such ACL policy with ID .*",
        "of several errors, another may be reported first",
    ),
    Accepted(_ACL, "body: Consul 'No such policy with ID: .*, coordd 'No such ACL policy with ID .*", "as for tokens"),
    Accepted(
        "GET /v1/coordinate/node",
        r"(status: Consul 200, coordd 404|body: Consul \[.*, coordd (''|\[\]))",
        "an agent measures for some seconds first",
    ),
    Accepted("GET /v1/query/", "status: Consul 404, coordd 403", "a hidden query looks like a missing one"),
    Accepted("GET /v1/coordinate/datacenters", ".*", "it shows nodes that the token may see"),
)

_OF_SESSIONS = (
    Accepted(
        "PUT /v1/kv/.*acquire=",
        "(body|status|headers.Content-Type): Consul (False|200|'application/json'), coordd (.*session.*|[45]00|'text/plain.*')",
        "an invalid session is reported at once, not only after the lock delay",
    ),
    Accepted(
        "(GET|PUT) /v1/session/",
        r"body.*\.Node: Consul 'N1', coordd 'n1'",
        "a node keeps the first spelling of its name",
    ),
    Accepted(
        "(GET|PUT) /v1/session/", r"body.*\.LockDelay: Consul 1000, coordd 0", "a lock delay is kept in milliseconds"
    ),
    Accepted(
        "(GET|PUT) /v1/session/",
        r"body.*\.(Checks: Consul \[.*\], coordd nothing|NodeChecks: Consul \['c1'(, 'c1')?\], coordd \[.*'c1'.*)",
        "all checks are shown once, and under their new name",
    ),
    Accepted(
        "PUT /v1/session/create .*'(Node)?Checks': \\[None",
        "body: Consul .Missing check 'serfHealth' .*, coordd .Missing check '' .*",
        "null in a list is an empty name",
    ),
    Accepted(
        "GET /v1/session/info/",
        "index: Consul 'higher', coordd 'as before'",
        "a change of another session does not raise the index",
    ),
    Accepted("(GET|PUT) /v1/session/", r"body.*\.NodeChecks: Consul None, coordd \[\]", "no checks are an empty list"),
    Accepted(
        "(GET|PUT) /v1/session/", r"body.*\.ServiceChecks: Consul \[\], coordd None", "no checks of services are none"
    ),
    Accepted(
        "GET /v1/session/", r"body.*\.LockDelay: Consul -\d+, coordd -\d+", "Consul takes -1s for a number of seconds"
    ),
)

_OF_OPERATIONS = (
    Accepted(
        "PUT /v1/operator/autopilot/",
        "body: Consul .Bad request: Error parsing .*, coordd .Bad request: Error parsing .*",
        "another error text for an invalid duration",
    ),
    Accepted(
        "PUT /v1/(operator/autopilot|coordinate)/",
        "(status: Consul 200|headers.Content-Type: Consul [^,]+|body: Consul (True|False|'')), coordd "
        "([45]00|'text/plain.*'|'invalid coordinate'|'.*the numbers of these settings.*')",
        "negative durations and absurd coordinates are refused",
    ),
    Accepted("GET /v1/event/list.*(node|service|tag)=", "body: .*", "events are chosen as Consul's documentation says"),
    Accepted(
        "GET /v1/operator/autopilot/configuration",
        r"body\.\w+: Consul (False|0|'0s'), coordd (True|250|'200ms'|'10s')",
        "in later versions what is left out has its default",
    ),
    Accepted("(GET|PUT) /v1/event/", r"body.*LTime: .*", "it is the index of the change"),
    Accepted("GET /v1/event/list", "index: .*", "it is made of the last event's id"),
    Accepted(
        "GET /v1/operator/autopilot/configuration",
        r"body\.(Create|Modify)Index: .*",
        "the defaults were written at another index",
    ),
)

_OF_QUERIES = (
    Accepted(
        "GET /v1/query/.*/execute", r"body\.Nodes\[0\]\.Service\.(Meta\..*|Port|Tags): .*", "the servers themselves"
    ),
    Accepted(
        "GET /v1/query", r"body.*\.\w+: Consul (\[\]|{}), coordd None", "an empty list or map is returned as null"
    ),
    Accepted(
        "GET /v1/query", r"body.*\.Token: Consul '.+', coordd ''", "without access control there are no tokens to keep"
    ),
    Accepted("GET /v1/query/.*/execute", r"body.*\.ServiceTags: Consul None, coordd \[\]", "as in /v1/health/service"),
    Accepted("GET /v1/query/.*/execute", r"body.*\.ModifyIndex: .*", "a check is not changed by its service's tags"),
)

ACCEPTED = (
    *_OF_OPERATIONS,
    *_OF_QUERIES,
    *_OF_TRANSACTIONS,
    *_OF_SESSIONS,
    Accepted(
        "PUT /v1/(txn|session/create)",
        "body: .* (base64|time:) .* (cannot unmarshal|unknown field) .*|body: .* cannot unmarshal .* (base64|time:) .*",
        "of several errors, another may be reported first",
    ),
    Accepted(
        r"DELETE /v1/kv/(\S*/)?\.{0,2}/\S*\?recurse",
        "(status: Consul 301, coordd (200|400)|headers.(Location|Content-Type): .*"
        "|body: Consul '', coordd (True|.nothing was deleted: .*))",
        "a redirect would widen a recursive deletion",
    ),
    Accepted(
        r"PUT /v1/kv/\S*[?&]ttl=",
        "(status: Consul 200, coordd 400|headers.Content-Type: .*|body: .*, coordd '/v1/kv has no parameter ttl: .*)",
        "Consul ignores the TTL, and writes a permanent key",
    ),
    Accepted("(?!GET|HEAD)", "status: Consul 301, coordd 307", "after a 301, most clients drop the body of a write"),
    Accepted("", "status: Consul 500, coordd 4..", "later versions report client errors as 4xx"),
    Accepted(
        "",
        r"body.*\.(Backend|ExposedPort|Interval|Mode|NotModified|(Service)?SocketPath|TLSServerName|Timeout): "
        "Consul nothing, coordd (0|''|False)",
        "later versions show more fields",
    ),
    Accepted(_CATALOG, r"body.*\.Port: Consul 0, coordd nothing", "later versions leave out a port that is 0"),
    Accepted(_CATALOG, r"body.*\.(Meta|TaggedAddresses): Consul {}, coordd None", "an empty map is kept as none"),
    Accepted(_CATALOG, r"body.*\.(Node|\w*ID): Consul '(.*)', coordd '(?i:\2)'", "a thing keeps its first spelling"),
    Accepted("GET /v1/catalog/services", r"body\.[^ ]+\[.\]: Consul '.*', coordd '.*'", "Consul's tags have no order"),
    Accepted(
        "GET /v1/catalog/services", "index: Consul 'as before, .*', coordd 'as before'", "Consul's tags have no order"
    ),
    Accepted(
        "GET /v1/health/node/{node}",
        r"body\[.\]\.Output: Consul '(hello)?', coordd '(hello)?'",
        "a change of the output alone is synced later, as by Consul with its defaults",
    ),
    Accepted("GET /v1/health/checks/", "index: Consul 'as before', coordd 'higher'", "the service has changed"),
    Accepted("GET /v1/catalog/node/", "index: Consul 'as before', coordd 'higher'", "the node has come and gone"),
    Accepted("GET /v1/health/state/\\?.*dc=dc9", ".*", "of several errors, another may be reported first"),
    Accepted(
        "GET /v1/health/(connect|service)/.*(dc=|filter=|passing=x)",
        "(headers.X-Consul-KnownLeader|index): .*",
        "as in 1.10",
    ),
    Accepted(
        "PUT /v1/catalog/register",
        "body: Consul '(failed inserting check|check node).*', coordd .(check|missing check) .*",
        "of several errors, another may be reported first, in plainer words",
    ),
    Accepted(
        "PUT /v1/catalog/register",
        "body: Consul 'Invalid service address', coordd 'Must provide service name with ID'",
        "of several errors, another may be reported first",
    ),
    Accepted(
        "GET /v1/health/",
        r"body.*\.Service(Tags|Name)(\[.\])?: .*",
        "a check shows its service's current name and tags",
    ),
    Accepted("PUT", r"body: Consul '(.* cannot unmarshal) .*', coordd '\1 .*'", "names of Go's types"),
    Accepted(
        "GET /v1/(kv|catalog|coordinate|health)/",
        "index: Consul 'higher', coordd 'as before'",
        "an unrelated change does not raise the index",
    ),
    Accepted("GET /v1/kv/.*keys", "index: Consul 'lower', coordd 'higher'", "indexes never go back here"),
    Accepted("(POST|PUT) /v1/query", "body: Consul (.).*, coordd .raft apply failed: .*", "later versions say so, too"),
    Accepted(r"(?i)DNS \S+\.node\.", r"body.answer\[\d+\]: Consul '(\S+) 7 (.*)', coordd '\1 0 \2'", _ALIAS_TTL),
    Accepted(
        r"DNS (?!.*'(AAAA|ANY)')",
        r"body.answer: Consul \[.* IN AAAA .*\], coordd \[(?!.* IN AAAA ).* IN CNAME .*\]",
        _WANTED,
    ),
    Accepted("DNS .*'AAAA'", r"body.answer: Consul \[.* IN A .*\], coordd \[(?!.* IN A ).* IN CNAME .*\]", _WANTED),
    Accepted(_OTHER_TYPES, rf"body.answer: Consul \[.* IN (A|AAAA|CNAME) .*\], coordd \[({_CNAME})?\]", _ONLY_TYPE),
    Accepted(r"(?i)DNS \S+\.(service|query|connect)\..*'(TXT|PTR|CNAME|MX|HTTPS)'", _ONLY_OUR_SOA, _ONLY_TYPE),
    Accepted(r"(?i)DNS \S+\.(node|addr)\.", _ONLY_OUR_SOA, "an empty answer has the SOA record (RFC 2308)"),
    Accepted(r"DNS \S+arpa (?!.*'(PTR|ANY)')", r"body.answer: Consul \['\S+ 0 IN PTR \S+'\], coordd \[\]", _ONLY_TYPE),
    Accepted(_OTHER_TYPES, rf"body.answer\[0\]: Consul '.* IN (A|AAAA) \S+', coordd {_CNAME}", _ONLY_TYPE),
    Accepted(
        r"(?i)DNS \S+\.node\..*'(A|AAAA)'",
        r"body.(answer: Consul \[.* IN TXT .*\], coordd \[(?!.* IN TXT )|additional: Consul .*, coordd \[.* IN TXT ).*\]",
        _ONLY_TYPE,
    ),
    Accepted(
        "DNS .*'size'",
        r"body.(answer|additional): Consul \['[^']*', (.*)\], coordd \[\2\]",
        "the size that was asked for holds for the whole message, with its OPT record",
    ),
    Accepted(
        r"(?i)DNS (?!(\S+\.)?(consul|arpa) )",
        r"body.edns: Consul None, coordd .*",
        "a refusal has an OPT record if the query has one (RFC 6891)",
    ),
    Accepted(r"DNS \S+arpa ", "body.rcode: Consul 'SERVFAIL', coordd 'NXDOMAIN'", _UNKNOWN_ADDRESS),
    Accepted(r"DNS \S+arpa ", r"body.flags: Consul 'QR( RD)? RA( CD)?', coordd 'QR AA( RD)?( CD)?'", _UNKNOWN_ADDRESS),
    Accepted(r"DNS \S+arpa ", _ONLY_OUR_SOA, _UNKNOWN_ADDRESS),
    Accepted(r"(?i)DNS \S+\.addr\.", r"body.answer: Consul \['\S+ 0 IN A.*'\], coordd \[\]", _OTHER_FAMILY),
    Accepted(r"(?i)DNS \S+\.addr\.", r"body.additional: Consul \[\], coordd \['\S+ 0 IN A.*'\]", _OTHER_FAMILY),
    Accepted("GET /v1/(catalog|health)/", r"body\b.*\bconsul\b.*", "the servers' own entries differ"),
    Accepted("GET /v1/agent/", r"body\b.*\.Datacenter: Consul nothing, coordd 'dc1'", "later versions report it too"),
    Accepted("GET /v1/", r"body\b.*Port: Consul (-1|-5|70000), coordd (0|nothing)", "no such port can be connected to"),
    Accepted(
        "PUT /v1/agent/(check|service)/",
        "body: Consul '(CheckID .*|ServiceID missing)', coordd 'Unknown (check|service) ID .*",
        "newer versions look for it first",
    ),
    Accepted(
        "PUT /v1/agent/(check|service)/deregister/",
        "(status: Consul 200, coordd 404|body: Consul '', coordd 'Unknown .*|headers.Content-Type: Consul nothing.*)",
        "newer versions say that there is no such thing",
    ),
    Accepted(
        "GET /v1/health/node/{node}",
        r"body\b.*\.DeregisterCriticalServiceAfter: Consul nothing, .*",
        "the servers do it where the agent is gone",
    ),
    Accepted(
        "", "body: Consul '(.*: no match found), expected: .*', coordd '\\1'", "one parser expects in other words"
    ),
    Accepted(
        "GET /v1/agent/checks",
        """.*Consul ({}|200|'application/json'|'Selector .*), coordd (.*Selector ".*" is not valid'|400|'text/plain.*)""",
        "a selector is validated even without checks",
    ),
    Accepted(
        "", "body: Consul '(.*) HTTP, or TCP checks', coordd '\\1 HTTP, H2PING, or TCP checks'", "newer versions say so"
    ),
    Accepted(
        r"GET /v1/(agent/|health/node/{node})",
        r"body\b.*\.(ServiceName|ServiceTags): .*",
        "a check shows its service's current name and tags",
    ),
    Accepted(
        "",
        "body: Consul 'Request decode failed: json: .*', coordd '.*: time: .*",
        "of two errors, the other is reported",
    ),
    Accepted(
        "GET /v1/agent/(self|members)",
        r"body\b.*(\.DebugConfig|\.Stats|\.Config\.\w+|\.Tags\.\w+|\.Port|\.Meta|\.xDS)\b.*",
        "the agent's own details",
    ),
    Accepted("GET /v1/coordinate/nodes", r"body: Consul \[.*\], coordd \[\]", "a new agent has no coordinate yet"),
    Accepted("GET /v1/catalog/services.*filter=", ".*", "newer versions have it"),
    Accepted("GET /v1/agent/members", "body: Consul .*'role': 'consul'.*", "server and agent have names of their own"),
    Accepted("GET /v1/agent/metrics", r"body\.(Counters|Gauges|Points|Samples|Timestamp)\b.*", "other metrics"),
    Accepted(
        "GET /v1/(operator|status)/",
        r"body(\[0\]|\.Servers.*\.(Address|ID|LastIndex|LastTerm|Name|Node|StableSince|Version))?: .*",
        "other servers",
    ),
    Accepted("GET /v1/operator/autopilot/configuration", r"body\.\w+: .*", "what is not given has its default here"),
    Accepted(
        "GET /v1/catalog/node",
        r"body\b.*\.ModifyIndex: Consul '<index 0>', coordd '<index 1>'",
        "the node is registered twice",
    ),
    Accepted(
        r"\w+ /v1/acl/",
        "(body: Consul 'ACL support disabled'|status: Consul 401|headers|index).*",
        "invalid parameters and methods are reported before disabled ACLs",
    ),
    Accepted(r"GET /v1/event/list\?.*(consistent|stale)", ".*", "what no other list takes is refused"),
    Accepted(
        "PUT /v1/query/x", "(body: .*unknown field.*|status: .*)", "an invalid id is reported before an invalid body"
    ),
    Accepted("GET /v1/catalog/datacenters", r"body: Consul '(.*)\[.*', coordd '\1\[\"dc1\"\]'", "-dev indents"),
    Accepted("(PUT|GET) /v1/event/", r"body\b.*\.LTime: .*", "it is the index of the change"),
    Accepted("GET /v1/(coordinate|agent/self)", r"body\b.*\bCoord\..*", "coordinates are measured"),
    Accepted(
        r"\w+ /v1/.*\bdc=(none|DC2)",
        "(body: .*, coordd 'No path to datacenter'|status: Consul 40., coordd 500|headers.X-Consul-KnownLeader: .*|index: .*)",
        "an unknown datacenter is reported before other errors",
    ),
    Accepted("GET /v1/.*dc=dc2", r"body\b.*\.ModifyIndex: .*", "the remote server's own node has another history"),
    Accepted("", "body: Consul \".*invalid character 'ÿ'.*", "invalid UTF-8 is read as U+FFFD"),
    Accepted(
        "PUT", "body: .*, coordd '.*cannot unmarshal number 18446744073709551616 .*", "the number overflows every field"
    ),
)


def is_accepted(step: Step, difference: Difference) -> bool:
    with_token = any(name == "X-Consul-Token" for name, _ in step.headers)
    rows = (*_OF_ACCESS_CONTROL, *ACCEPTED) if with_token else ACCEPTED
    return any(re.match(row.request, str(step)) and re.fullmatch(row.difference, str(difference)) for row in rows)

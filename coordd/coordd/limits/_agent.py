"""Limits on what clients send to an agent."""

from coordd.limits.limit import CHARACTERS, KIB, MIB, Limit

HTTP_HEAD = Limit("the head of an HTTP request", 16 * KIB, note="The URL and all headers.", is_stream=True)
HTTP_HEADERS = Limit("the head of an HTTP request", 100, "headers")
HTTP_PARAMETERS = Limit("a query string", 256, "parameters")
HTTP_BODY = Limit(
    "the body of a request to Consul's API",
    512 * KIB,
    note="Events, snapshots and the library's requests have their own limits.",
    is_stream=True,
)
HTTP_UNROUTED_BODY = Limit("the body of a request to an unknown endpoint", 64 * KIB)
# The largest valid service needs about 1,000 values.
HTTP_JSON = Limit("a JSON document for Consul's API", 16 * 1024, "values", depth=64)
HTTP_UNAUTHORIZED_JSON = Limit(
    "a JSON document that is decoded before authorization",
    1024,
    "values",
    note="A larger one needs a token with a permission for the endpoint.",
)
HTTP_DURATION = Limit("a duration in Consul's API", 256, CHARACTERS)
CONSUL_TRANSACTION = Limit("a transaction of Consul's API", 128, "operations")

# As in etcd: a request of 1.5 MiB plus overhead.
ETCD_MESSAGE = Limit("a gRPC message for etcd's API", 2 * MIB, is_stream=True)
# A transaction has two fields for each of its parts. The `protobuf` package allows no deeper nesting.
ETCD_MESSAGE_FIELDS = Limit("a gRPC message for etcd's API", 8192, "fields and list items", depth=100)
ETCD_AUTH_REQUEST = Limit("a request about etcd's users or roles", 32 * KIB)
# base64 makes a message a third longer.
ETCD_JSON_BODY = Limit("the body of a request to etcd's JSON gateway", 2 * ETCD_MESSAGE.size, is_stream=True)
ETCD_JSON_OBJECTS = Limit("the body of a request to etcd's JSON gateway", 32_768, "objects")
ETCD_JSON_VALUES = Limit("the body of a request to etcd's JSON gateway", 65_536, "values")
ETCD_JSON_ITEMS = Limit("a request to etcd's JSON gateway", 4096, "list items", depth=ETCD_MESSAGE_FIELDS.depth)
ETCD_TRANSACTION_PARTS = Limit(
    "a transaction of etcd's API", 2048, "parts", note="Operations, comparisons and nested transactions together."
)
ETCD_WATCHES = Limit("a watch stream of etcd's API", 100_000, "watches")

AGENT_SERVICES = Limit("an agent's registry", 4096, "services")
AGENT_CHECKS = Limit("an agent's registry", 16_384, "checks")
SERVICE_CHECKS = Limit("a service at an agent", 64, "checks")

HTTP_CONNECTIONS = Limit("an agent's HTTP API", 20_000, "connections", setting="http.connections")
HTTP_HOST_CONNECTIONS = Limit(
    "an agent's HTTP API", 200, "connections from one other host", setting="http.connections_per_address"
)

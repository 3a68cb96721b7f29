# ruff: noqa: F401
from coordd.limits.limit import BYTES, CHARACTERS, GIB, KIB, MIB, Limit

# The replicated state applies the rows from here to `DATACENTER_SERVERS`. They decide what a command
# does on every server, so changing one needs a new feature level.
KV_KEY = Limit("a key", 2 * KIB)
KV_VALUE = Limit("a key's value", 512 * KIB, note="As in Consul.")
ETCD_VALUE = Limit("a value that is written through etcd's API", 1536 * KIB, note="As etcd's largest request.")
TRANSACTION_STEPS = Limit("a transaction", 256, "steps")
ETCD_TRANSACTION = Limit("an etcd transaction", 1024, "operations and comparisons", depth=64)
ETCD_TRANSACTION_LIST = Limit("one list of an etcd transaction", 128, "operations or comparisons", note="As in etcd.")
LOCKS_PER_REQUEST = Limit("a request for locks", 32, "locks")
LOCK_PURPOSE = Limit("the purpose of a lock", 512, CHARACTERS)
SESSION_NAME = Limit("a session's name", 512, CHARACTERS)
SESSION_CHECKS = Limit("a session", 64, "checks")
OBJECT_NAME = Limit("the name of a node, service or lock", 128, CHARACTERS)
CATALOG_ADDRESS = Limit("the address of a node or service", 256, CHARACTERS)
SERVICE_ID = Limit("a service's id", 512, CHARACTERS)
SERVICE_TAGS = Limit("a service", 512, "tags")
SERVICE_TAG = Limit("a tag", 8192, CHARACTERS)  # programs such as Traefik keep their settings in tags
SERVICE_TAGS_TEXT = Limit("the text of a service's tags", 65_536, CHARACTERS)
CHECK_ID = Limit("a check's id", 640, CHARACTERS)  # by default it contains the id of its service
CHECK_NAME = Limit("a check's name", 512, CHARACTERS)
CHECK_NOTES = Limit("a check's notes", 8192, CHARACTERS)
STORED_CHECK_OUTPUT = Limit("a check's output in the catalog", 8192, CHARACTERS)
METADATA = Limit("the metadata of a node or service", 128, "entries", note="Also for tagged addresses.")
METADATA_KEY = Limit("a metadata key", 128, CHARACTERS)
METADATA_VALUE = Limit("a metadata value", 512, CHARACTERS)
REGISTRATION_JSON = Limit("the JSON of a check's definition or a service's mesh settings", 8192, CHARACTERS, depth=64)
REGISTRATION_PARTS = Limit("a registration", 512, "services and checks")
DATACENTER_SERVERS = Limit("a joined datacenter", 32, "servers")

# This leaves room for the key and the encoding, even when a restore writes the row. Servers below
# feature level 11 disconnect a client whose request exceeds 1600 KiB.
NATIVE_COMMAND = Limit("a write of the native protocol", ETCD_VALUE.size + 32 * KIB)
NATIVE_REQUEST = Limit(
    "a request of the native protocol", NATIVE_COMMAND.size + 64 * KIB, note="The server closes the connection."
)
# An agent registers 64 services and checks at once, each with 10 to 50 values.
NATIVE_VALUES = Limit("the content of a native request", 32_768, "values", note="Lists, maps and their items count.")
NATIVE_STRING = Limit("a name or token in a native request", KV_KEY.size)
NATIVE_TEXT = Limit("a string inside a native command or query", 65_536, CHARACTERS, note="Policies may be longer.")
OPEN_COMMAND = Limit(
    "a write that needs no token", 64 * KIB, note="ACL bootstrap, enrolment and joining by invitation."
)
# The leader looks each one up before it proposes the command, which takes about 50 ms at this limit.
COMMAND_PARTS = Limit("a write to the catalog", 2 * REGISTRATION_PARTS.size, "services, checks or coordinates")
# The leader parses this JSON. A check's definition usually has fewer than ten.
CATALOG_BRACKETS = Limit("the JSON in a write to the catalog", 65_536, "opening brackets")
RENEWED_SESSIONS = Limit("a renewal", 1001, "sessions")
QUERY_CHECK_IDS = Limit("a query for checks", 100, "check ids")
QUERY_NODE_FIELDS = Limit("a query for nodes", 8, "fields")
# Every version writes at most 2,000 rows of at most 13 columns into a chunk, which are 28,004 values.
RESTORE_CHUNK = Limit("a chunk of a backup", 65_536, "values", note="Servers write chunks of at most half as many.")

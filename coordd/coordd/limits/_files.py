from coordd.limits.limit import GIB, KIB, MIB, Limit

CONFIGURATION_FILE = Limit(
    "a configuration file",
    MIB,
    depth=64,
    note="Settings, service definitions, Consul's files, and the file of a `_FILE` variable.",
    is_stream=True,
)
CREDENTIAL_FILE = Limit("a file with a token, key, secret or invitation", MIB, depth=64, is_stream=True)
CERTIFICATE_FILE = Limit("a TLS certificate or key file", 16 * MIB, is_stream=True)
AGENT_STATE_FILE = Limit("a file in an agent's data directory", 64 * MIB)
# Even as a hexadecimal number it stays below the 4,300 decimal digits that Python converts.
NUMBER = Limit("a number", 2048, "digits", note="In files and templates. Settings and options have at most 64 bits.")
DURATION_OPTION = Limit("a duration", 100_000, "days", note="In the options of `coordctl`.")

COMMAND_INPUT = Limit(
    "a command's input",
    4 * MIB,
    note="The file or standard input of `kv put`, `txn` and `acl policy`. The servers' limits apply too.",
    is_stream=True,
)
KV_IMPORT = Limit("the input of `kv import`", GIB, depth=64, is_stream=True)
WATCH_STATE = Limit("the file of `watch --state`", GIB, depth=64, is_stream=True)

SYNC_FILE = Limit("a JSON, TOML or YAML file for `kv sync`", MIB, depth=64, is_stream=True)
SYNC_BYTES = Limit("the source of `kv sync`", 64 * MIB, note="All keys and values.")
SYNC_ENTRIES = Limit("the source of `kv sync`", 100_000, "entries", depth=64, note="Keys, or files and directories.")
SYNC_ALIASES = Limit("the expansion of YAML aliases", 16 * MIB)

TEMPLATE = Limit(
    "a template", MIB, depth=100, note="Python's compiler limits Jinja's nesting, to about 20 loops.", is_stream=True
)
TEMPLATE_INCLUDE = Limit("a file that a template reads", 16 * MIB, is_stream=True)
TEMPLATE_OUTPUT = Limit("a template's output", 128 * MIB)
TEMPLATE_VALUE = Limit("a value in a template", 64 * MIB, depth=100, note="An item of a list counts as 16 bytes.")
TEMPLATE_MEMORY = Limit("the memory for a Go template's values", 512 * MIB)
TEMPLATE_ITERATIONS = Limit(
    "looping in a template", 1_000_000, "iterations", note="All loops of a Go template, or one `range()` in Jinja."
)
TEMPLATE_CALLS = Limit("a Go template", 1_000_000, "calls of templates")
TEMPLATE_WIDTH = Limit("a width or precision in `printf`", 1_000_000, "characters")

BACKUP = Limit("an unpacked backup", 16 * GIB, note="For each Raft group, and for all of a pipe.", is_stream=True)
BACKUP_UPLOAD = Limit(
    "a snapshot for `PUT /v1/snapshot`", 128 * MIB, note="`coordctl backup restore` takes larger ones."
)
BACKUP_UPLOAD_UNPACKED = Limit("an unpacked snapshot for `PUT /v1/snapshot`", 4 * GIB)
# Backups are written at gzip's level 1, which shrinks even zeros only to 1/230.
BACKUP_EXPANSION = Limit("an unpacked backup", 500, "times its compressed size", note="Beyond the first 64 MiB.")
BACKUP_METADATA = Limit("a backup's metadata", 512 * KIB, depth=64)
BACKUP_GROUPS = Limit("a backup", 64, "Raft groups")
BACKUP_CHUNK = Limit("a chunk of a backup", 8 * MIB)
# A chunk has at most 2,000 rows.
BACKUP_CHUNK_VALUES = Limit("a chunk of a backup", 262_144, "values")
BACKUP_LOG_RECORD = Limit("a record in a backup's log", 64 * MIB)
ARCHIVE_HEADERS = Limit("an archive", 64, "tar and gzip headers", note="A backup, or a snapshot of Consul.")
ARCHIVE_EXTRA = Limit("a header or trailer of an archive", MIB)
# Rows differ in their keys, so even very similar ones take a few bytes each after compression.
ARCHIVE_VALUES = Limit("an archive", 64, "values for each compressed byte", note="Beyond the first million.")

CONSUL_SNAPSHOT = Limit("an unpacked snapshot of Consul", 2 * GIB, note="For `import consul --from FILE`.")
CONSUL_RECORD = Limit("a record in a snapshot of Consul", 64 * MIB, depth=64)
CONSUL_RESPONSE = Limit(
    "a response of Consul", 2 * GIB, depth=64, note="For `import consul --from URL`.", is_stream=True
)
# Twice the largest reply of a server.
AGENT_RESPONSE = Limit("an agent's response", 16 * MIB, note="For `HttpClient` and `AsyncHttpClient`.", is_stream=True)

SQL_VALUE = Limit("a value in `coordctl sql`", 32 * MIB)
SQL_MEMORY = Limit("the memory for a query or its result", 512 * MIB, note="In `coordctl sql`.")

"""Suggest the right command to users who type one of `consul`, `etcdctl` or `kubectl`.

The tables are consulted only for commands and options that coordctl does not have. A key is what
was typed after the program's name, or the beginning of that. The value is what to type after
`coordctl`: for `join`, this is `operator raft add-peer NAME`.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise

from coordd.processes.advice import command_line

CONSUL: Mapping[str, str] = {
    "acl auth-method": "acl sync DIR, which reads auth methods from files",
    "acl binding-rule": "acl sync DIR, which reads binding rules from files",
    "acl policy create": "acl policy write NAME RULES",
    "acl policy update": "acl policy write NAME RULES",
    "acl role": "acl sync DIR, which reads roles from files",
    "acl set-agent-token": "info token; the agent reads its `token_file` again when it is reloaded",
    "acl templated-policy": "acl; over HTTP: /v1/acl/templated-policies",
    "acl token clone": "acl token create",
    "acl token read": "acl token list -o json",
    "agent": "dev, which is `consul agent -dev`; servers and agents are `coordd` and `coordd-agent`",
    "catalog": "services, or nodes",
    "catalog datacenters": "datacenter list",
    "catalog nodes": "nodes",
    "catalog services": "services",
    "exec": "watch, which runs a command when something changes",
    "force-leave": "nodes deregister NAME; for a server: coordctl operator raft remove-peer NAME",
    "join": "operator raft add-peer NAME",
    "keygen": "keygen generate",
    "kv get -keys": "kv list PREFIX --keys",
    "kv get -recurse": "kv list PREFIX",
    "operator area": "datacenter",
    "operator autopilot state": "operator autopilot",
    "operator usage": "sql",
    "peering": "datacenter invite, and datacenter join on the other side",
    "rtt": "resolve NAME --trace",
    "snapshot agent": "backup follow DIR",
    "snapshot decode": "backup check FILE",
}
"""Consul's commands that have another name here. The table in docs/reference/consul.md has all of them."""

ABSENT: Mapping[str, str] = {
    "acl translate-rules": "rules in the form before Consul 1.4 are not read",
    "config": "there is no service mesh; settings are in files under /etc/coordd",
    "connect": "there is no service mesh",
    "intention": "there is no service mesh",
    "import etcd": "`etcdctl make-mirror` copies the keys, as docs/from-etcd.md says",
    "keyring": "no key is shared: every server and agent has its own key pair; see coordctl keygen generate",
    "partition": "there are no partitions",
    "port-forward": "programs connect to services themselves; see coordctl resolve",
    "resource": "there is no service mesh",
    "rollout": "programs are started by systemd or others; hosts take turns with coordctl services restart ID -- COMMAND",
    "scale": "programs are started by systemd or others",
    "services exported-services": "services are named by `coordctl datacenter invite --service`",
    "services imported-services": "ask the other side: coordctl services list --datacenter NAME",
    "troubleshoot": "there is no service mesh; see coordctl debug",
}
"""Commands that coordctl does not have, and the reason, or what to use in their place."""

_DRAIN = "maint --enable, on the host that you want to drain, or with --node NAME on any host"

OTHERS: Mapping[str, str] = {
    # etcdctl
    "alarm": "operator autopilot",
    "auth": "acl bootstrap",
    "compact": "info; the log is compacted automatically",
    "compaction": "info; the log is compacted automatically",
    "defrag": "info; files shrink by themselves",
    "del": "kv delete KEY",
    "endpoint": "members",
    "get": "kv get KEY",
    "lease": "session",
    "lease grant": "lock NAME -- COMMAND; over HTTP: /v1/session/create",
    "lease keep-alive": "lock NAME -- COMMAND, which renews its session; over HTTP: /v1/session/renew",
    "lease revoke": "session destroy ID",
    "lease timetolive": "session list",
    "make-mirror": "backup follow DIR",
    "member": "operator raft",
    "member add": "operator raft add-peer NAME",
    "member list": "operator raft list-peers",
    "member promote": "operator raft promote NAME",
    "member remove": "operator raft remove-peer NAME",
    "move-leader": "operator raft transfer-leader",
    "put": "kv put KEY VALUE",
    "role": "acl policy",
    "user": "acl token",
    # kubectl
    "apply": "services register NAME",
    "cluster-info": "members",
    "create": "kv put KEY VALUE",
    "delete": "kv delete KEY",
    "delete node": "nodes deregister NAME",
    "delete service": "services deregister ID",
    "describe": "services list NAME -o json",
    "describe node": "nodes -o json",
    "api-resources": "help",
    "explain": "help",
    "delete pod": "services deregister ID",
    "delete svc": "services deregister ID",
    "edit": "kv put KEY VALUE",
    "drain": _DRAIN,
    "cordon": _DRAIN,
    "uncordon": "maint --disable, on the host that you have drained, or with --node NAME if you drained it that way",
    "taint": _DRAIN,
    "get all": "services",
    "get endpoints": "services list NAME",
    "get ep": "services list NAME",
    "get events": "timeline",
    "get no": "nodes",
    "get node": "nodes",
    "get nodes": "nodes",
    "get po": "services list NAME",
    "get pod": "services list NAME",
    "get pods": "services list NAME",
    "get service": "services",
    "get services": "services",
    "get svc": "services",
    "label": "services register NAME --tag TAG",
    "top": "info",
    # what people try first
    "check": "checks",
    "checks critical": "checks, which lists failing checks first",
    "cluster": "members",
    "dig": "resolve NAME",
    "dns": "resolve NAME",
    "changes": "timeline",
    "events": "timeline; messages to agents are sent by coordctl event",
    "health": "checks, or services list NAME",
    "history": "timeline",
    "leader": "operator raft list-peers",
    "kv cp": "kv copy SOURCE DEST",
    "kv diff": "kv copy SOURCE DEST --overwrite --prune, which without --apply only prints the difference",
    "kv mv": "kv move SOURCE DEST",
    "kv rename": "kv move SOURCE DEST",
    "kv tree": "kv list PREFIX",
    "list": "services",
    "locks": "lock list",
    "log": "monitor",
    "logs": "monitor",
    "lookup": "resolve NAME",
    "ls": "kv list",
    "node": "nodes",
    "nodes drain": _DRAIN,
    "operator members": "operator raft list-peers",
    "peers": "operator raft list-peers",
    "raft": "operator raft",
    "ping": "members",
    "register": "services register NAME",
    "restart": "reload; a unit is restarted by systemctl, and without failed requests by coordctl services restart",
    "service": "services",
    "session create": "lock NAME -- COMMAND; over HTTP: /v1/session/create",
    "session renew": "lock NAME -- COMMAND, which renews its session; over HTTP: /v1/session/renew",
    "sessions": "session",
    "start": "dev; units are started by systemctl",
    "svc": "services",
    "stop": "maint --enable --service ID, or without --service for this whole host; units are stopped by systemctl",
    "token": "acl token",
    "unlock": "lock release NAME",
    "policy": "acl policy",
}

_EXPIRING_KEY = "coordctl kv put --ttl DURATION KEY VALUE"
_PROGRAM_LOGIN = "coordctl login alone for a person; a program sends its JWT over HTTP: /v1/acl/login"

OPTIONS: Mapping[str, str] = {
    # options of one command, which take precedence over the general ones below
    "acl token create ttl": "--expires-ttl DURATION",
    "kv delete prefix": "--recurse",
    "lock n": "--limit NUMBER",
    "login bearer-token-file": _PROGRAM_LOGIN,
    "login method": _PROGRAM_LOGIN,
    "login token-sink-file": _PROGRAM_LOGIN,
    "operator raft remove-peer address": "the name alone, without an option",
    "template template": "the files alone, as in: coordctl template --consul IN:OUT",
    "tls cert create server": "the name of the host, as in: coordctl tls cert create HOST",
    "watch key": "the name after the kind, as in: coordctl watch kv NAME -- COMMAND",
    "watch prefix": "a star, as in: coordctl watch kv 'PREFIX*' -- COMMAND",
    "watch service": "the name after the kind, as in: coordctl watch service NAME -- COMMAND",
    # options of any command
    "A": "nothing: there are no namespaces",
    "base64": "-o json, where a binary value is in base64",
    "ca-file": "the environment: CONSUL_CACERT=FILE",
    "child-exit-code": "--pass-exit",
    "count-only": "-o json",
    "detailed": "-o json",
    "endpoints": "--server ADDRESS@KEY",
    "format": "-o json",
    "duration": "nothing: the current state is saved; see coordctl monitor",
    "filter": "-o json, and a program such as jq",
    "from-key": "coordctl kv list PREFIX",
    "http-addr": "the environment: CONSUL_HTTP_ADDR=ADDRESS",
    "json": "-o json",
    "id": "the id alone, without an option",
    "keys": "coordctl kv list PREFIX --keys",
    "keys-only": "coordctl kv list PREFIX --keys",
    "lease": _EXPIRING_KEY,
    "limit": "coordctl kv list PREFIX | head",
    "monitor-retry": "nothing: a lock is kept as long as the cluster allows",
    "n": "nothing: there are no namespaces",
    "name": "the name alone, without an option",
    "namespace": "nothing: there are no namespaces",
    "pass-stdin": "nothing: the command reads the standard input",
    "passing": "coordctl resolve NAME",
    "prefix": "coordctl kv list PREFIX",
    "print-value-only": "nothing: coordctl kv get prints the value alone",
    "quiet": "> /dev/null",
    "raw": "nothing: coordctl kv get prints the value as it is",
    "recurse": "coordctl kv list PREFIX",
    "separator": "coordctl kv list PREFIX --separator /",
    "shell": "nothing, or a shell as the command: -- sh -c 'FIRST; SECOND'",
    "segment": "nothing: there are no segments",
    "stale": "--consistency stale",
    "state": "nothing: unhealthy entries are listed first",
    "status": "nothing: unhealthy entries are listed first",
    "tags": "nothing: tags are shown",
    "token": "--token-file FILE, or the environment: COORD_TOKEN",
    "try": "--wait DURATION",
    "ttl": _EXPIRING_KEY,
    "type": "the kind alone, as in: coordctl watch kv NAME -- COMMAND",
    "watch": "coordctl watch KIND [NAME] -- COMMAND",
    "wan": "coordctl datacenter list",
    "wide": "-o json",
    "write-out": "-o json",
    "w": "-o json; changes are followed by coordctl watch",
    "acquire": "coordctl lock NAME -- COMMAND",
    "release": "coordctl lock NAME -- COMMAND",
    "session": "coordctl lock NAME -- COMMAND",
    "http": "coordctl services register --http URL",
}
"""Options that a command does not have, and what to write in their place."""

_ALIKE = (
    ("list", "list-peers", "ls", "get", "show", "read", "info", "scan"),
    ("delete", "deregister", "destroy", "remove", "rm", "del", "revoke"),
    ("put", "register", "create", "set", "add", "write", "edit", "update"),
    ("check", "inspect", "status"),
    ("maintenance", "maint"),
)
"""Groups of verbs with the same meaning."""


def command_for(before: Sequence[str], words: Sequence[str], verbs: Collection[str]) -> str:
    """Return a suggestion for an unknown command, or "" if there is none. `before` are the words
    that led to it, such as `kv`, and `verbs` are the commands that exist there. The unknown command
    is `words[0]`; without words there is nothing to suggest."""
    if not words:
        return ""
    typed = [*before, *(word for word in words if not word.startswith("-"))]
    for count in range(len(typed), len(before), -1):
        known = " ".join(typed[:count])
        if known in ABSENT:
            return f"There is no command '{known}': {ABSENT[known]}"
        if here := CONSUL.get(known) or OTHERS.get(known):
            return f"There is no command '{known}'. Use: coordctl {here}"
    alike = next((group for group in _ALIKE if words[0] in group), ())
    if synonym := next((verb for verb in alike if verb in verbs), ""):
        return f"There is no command '{words[0]}'. Use: {command_line(['coordctl', *before, synonym])}"
    return ""


def has_further_argument(words: Sequence[str]) -> bool:
    """Return whether an argument follows `words[0]`. A word after an option counts as that option's value."""
    return any(
        not word.startswith("-") and (not before.startswith("-") or before == "--" or "=" in before)
        for before, word in pairwise(words)
    )


def with_index(words: Sequence[str]) -> list[str]:
    """Replace a `-cas` without a number by `--cas=0`: Consul's index is another option. With two dashes
    that option must be given too, because `--cas $UNSET` is no request to create the key."""
    end = words.index("--") if "--" in words else len(words)
    has_index = any(re.match("--?modify-index", word) for word in words[:end])
    return [
        "--cas=0" if place < end and _is_alone(word, after, has_index=has_index) else word
        for place, (word, after) in enumerate(pairwise([*words, "--"]))
    ]


def _is_alone(word: str, after: str, *, has_index: bool) -> bool:
    if not after:  # an empty value, as from a variable that is not set
        return False
    return (word == "-cas" and not after.isdecimal()) or (word == "--cas" and has_index and after.startswith("-"))


def option_for(typed: str, command: Sequence[str]) -> str:
    """Return a suggestion for an option that the command does not have, or "". `command` is the
    command's name, as a list of words."""
    name = typed.lstrip("-").partition("=")[0]
    known = OPTIONS.get(" ".join([*command, name])) or OPTIONS.get(name, "")
    nothing, _, reason = known.partition("nothing: ")
    if reason and not nothing:
        return f"It is not needed: {reason}"
    return f"Use: {known}" if known else ""


def about_server(words: Sequence[str], command: Sequence[str]) -> str:
    """Return a hint if `-server` has no value, as in `consul tls cert create -server`, or ""."""
    words = words[: words.index("--")] if "--" in words else words
    is_alone = any(
        word in ("-server", "--server") and after[:1] in ("", "-") for word, after in pairwise([*words, "--"])
    )
    return f"--server takes ADDRESS@KEY. {option_for('server', command)}".rstrip() if is_alone else ""


def is_like_option(typed: str) -> bool:
    """Return whether a word looks like an option, and not like a value such as -5."""
    return re.fullmatch("--?[a-zA-Z][a-z-]*(=.*)?", typed, re.DOTALL) is not None

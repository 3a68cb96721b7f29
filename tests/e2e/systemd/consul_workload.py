"""Programs that use Consul's ports during a migration: a writer, a lock contender and a DNS client.

The first two are systemd units. `python -m tests.e2e.systemd.consul_workload` is the DNS client, which prints the
time and the addresses of each answer on one line.
"""

import itertools
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dnslib import DNSRecord

from tests.e2e.systemd.hosts import Container

UNITS = "writer contender"
_SCRIPTS = {
    "writer": """
while sleep 0.2; do
    key=app/$HOSTNAME-$EPOCHREALTIME
    reply=$(curl --silent --header "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT -d 1 127.0.0.1:8500/v1/kv/$key)
    if [ "$reply" = true ]; then echo $key >> /srv/acknowledged; fi
done
""",
    "contender": "while sleep 0.2; do consul lock -shell=false app-lock bash /srv/holder; done",
    "holder": """
grant=$HOSTNAME-$EPOCHREALTIME
for _ in {1..10}; do echo $grant $EPOCHREALTIME >> /srv/held; sleep 0.1; done
""",
}
_QUERY_INTERVAL_S = 0.05


def start_programs(host: Container, token: str) -> None:
    for name, script in _SCRIPTS.items():
        (host.root / "srv" / name).write_text(script)
    for name in UNITS.split():
        unit = f"[Service]\nEnvironment=CONSUL_HTTP_TOKEN={token}\nExecStart=/bin/bash /srv/{name}\n"
        (host.root / "etc/systemd/system" / f"{name}.service").write_text(unit)
    host.shell(f"touch /srv/acknowledged /srv/held; systemctl daemon-reload; systemctl start {UNITS}")


def _lines(host: Container, name: str) -> list[str]:
    return (host.root / "srv" / name).read_text().split("\n")[:-1]


def acknowledged_keys(host: Container) -> list[str]:
    return _lines(host, "acknowledged")


def grants(host: Container) -> list[tuple[float, float, str]]:
    """Return the first and last time at which each holder ran, and its name. All hosts share one clock."""
    times = defaultdict(list)
    for grant, moment in map(str.split, _lines(host, "held")):
        times[grant].append(float(moment))
    return [(min(moments), max(moments), grant) for grant, moments in times.items()]


def overlapping_holders(hosts: Iterable[Container]) -> list[tuple[str, str]]:
    ordered = sorted(grant for host in hosts for grant in grants(host))
    return [(first, second) for (_, end, first), (start, _, second) in itertools.pairwise(ordered) if start < end]


def dns_answers(host: Container) -> list[str]:
    return [line.partition(" ")[2] for line in _lines(host, "answers")]


def forget_dns_answers(host: Container) -> None:
    (host.root / "srv" / "answers").write_text("")


def longest_dns_gap(host: Container, address: str, since: float) -> float:
    """Return the longest time without an answer that has this address, in seconds."""
    times = [float(line.split()[0]) for line in _lines(host, "answers") if address in line.split()]
    return max(later - earlier for earlier, later in itertools.pairwise([since, *(at for at in times if at > since)]))


@contextmanager
def querying_dns(host: Container) -> Iterator[None]:
    command = [*host.network(), sys.executable, "-m", __name__]
    with (
        (host.root / "srv" / "answers").open("a") as output,
        subprocess.Popen(command, cwd=Path(__file__).parents[3], stdout=output) as process,
    ):
        try:
            yield
        finally:
            process.kill()


if __name__ == "__main__":
    while True:
        with suppress(OSError):  # no agent listens while the host is switched
            reply = DNSRecord.parse(DNSRecord.question("web.service.consul").send("127.0.0.1", 8600, timeout=0.1))
            print(time.time(), *sorted(str(record.rdata) for record in reply.rr), flush=True)
        time.sleep(_QUERY_INTERVAL_S)

"""The steps of the scenario, and what DNS must answer after each.

An instance is written `CONTAINER:PORT@PLACE`. The port is the one inside the container, and the place
is `host`, or the network that has the address. A container answers
with its name and that port, so a connection shows whom an address reaches. Without a TCP port to
connect to, an instance is `udp@PLACE` or `portless@PLACE`.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

IMAGE, EXPOSING_IMAGE = "localhost/serve", "localhost/exposing"
"""Both run `serve NAME PORT…`. The second exposes port 7070."""
SUBNETS = {
    "bridge": "10.88.0.0/16",
    "net1": "10.89.1.0/24",
    "net2": "10.89.2.0/24",
    "back": "10.89.3.0/24",
    "front": "10.89.4.0/24",
}
"""No name is hexadecimal, because Podman refuses one that begins another network's id."""
STOP_AGENT, START_AGENT, RESTART_ENGINE = "@stop-agent", "@start-agent", "@restart-engine"


class Step(NamedTuple):
    title: str
    commands: tuple[str, ...]
    """The engine's command lines, or one of the actions above."""
    changes: dict[str, str]
    """The instances of each service whose answer changes, separated by spaces."""
    only: str = ""
    """The engines that run this step begin with this."""


def run(name: str, options: str, ports: str = "8080", image: str = IMAGE) -> str:
    return f"run -d --name {name} {options} {image} {name} {ports}"


def remove(*names: str) -> str:
    return "rm -f " + " ".join(names)


def _health(name: str, *, is_well: bool) -> tuple[str, str]:
    """Return the commands that change a HEALTHCHECK's result. Without systemd, Podman has no timer."""
    return f"exec {name} {'touch' if is_well else 'rm'} /tmp/well", f"podman: healthcheck run {name}"


WEB = "-p 8080 -l coordd.name=web"
ON_8080 = "-l coordd.port=8080 -l coordd.name"
CHECKED_WEB = "-l coordd.name=web -l coordd.check.http=/well -l coordd.check.interval=200ms"
HEALTHCHECK = "--health-cmd 'test -e /tmp/well' --health-retries 1 --health-interval 1s --health-start-period"

_LIFE = (
    Step("two start", (run("web1", WEB), run("web2", WEB)), {"web": "web1:8080@host web2:8080@host"}),
    Step("stop", ("stop web1",), {"web": "web2:8080@host"}),
    Step("start again", ("start web1",), {"web": "web1:8080@host web2:8080@host"}),
    Step("kill", ("kill web2",), {"web": "web1:8080@host"}),
    Step("pause", ("pause web1",), {"web": ""}),
    Step("unpause", ("unpause web1",), {"web": "web1:8080@host"}),
    Step("restart", ("restart web1",), {}),
    Step("rename", ("rename web1 old",), {}),
    Step("replace", (run("web1", WEB, "8080 9090"), remove("old")), {}),
    Step("exit", ("exec web1 touch /tmp/exit",), {"web": ""}),
    Step("one that removes itself", (remove("web1", "web2"), run("web3", f"--rm {WEB}")), {"web": "web3:8080@host"}),
    Step(
        "change while the agent is down",
        (STOP_AGENT, "stop web3", run("web4", f"--restart always {WEB}"), START_AGENT),
        {"web": "web4:8080@host"},
    ),
    Step("restart of the engine", (RESTART_ENGINE,), {}),
    Step("remove while running", (remove("web4"),), {"web": ""}),
)
_HEALTH = (
    Step("not yet healthy", (run("db1", f"-p 8080 -l coordd.name=db {HEALTHCHECK} 1h"),), {"db": ""}),
    Step("healthy", _health("db1", is_well=True), {"db": "db1:8080@host"}),
    Step(
        "healthy, with a check label",
        (
            remove("db1"),
            run("db1", f"-p 8080 -l coordd.name=db -l coordd.check.http=/ {HEALTHCHECK} 0s"),
            *_health("db1", is_well=True),
        ),
        {},
    ),
    Step("unhealthy", _health("db1", is_well=False), {"db": ""}),
    Step("still unhealthy after a restart of the agent", (STOP_AGENT, START_AGENT), {}),
    Step("recovered", _health("db1", is_well=True), {"db": "db1:8080@host"}),
    Step("replaced by one without checks", (remove("db1"), run("db1", "-p 8080 -l coordd.name=db")), {}),
    Step("removed", (remove("db1"),), {"db": ""}),
)
_NETWORKS = (
    Step("on a network", (run("api1", f"--network net1 {ON_8080}=api"),), {"api": "api1:8080@net1"}),
    Step("on a second one", ("network connect net2 api1",), {}),
    Step("moved", ("network disconnect net1 api1",), {"api": "api1:8080@net2"}),
    Step("disconnected", ("network disconnect net2 api1",), {"api": ""}),
    Step("connected again", ("network connect front api1",), {"api": "api1:8080@front"}),
    Step("an internal network comes last", ("network connect back api1",), {}),
    Step("only an internal network", ("network disconnect front api1",), {"api": "api1:8080@back"}),
    Step(
        "a label selects a network that it lacks",
        (remove("api1"), run("api2", f"--network net1 -p 8080 -l coordd.network=net2 {ON_8080}=api")),
        {"api": ""},
    ),
    Step("and then has", ("network connect net2 api2",), {"api": "api2:8080@net2"}),
    Step(
        "published",
        (remove("api2"), run("api3", "--network net1 -p 8080 -l coordd.name=api")),
        {"api": "api3:8080@host"},
    ),
    Step("published, and disconnected", ("network disconnect net1 api3",), {"api": ""}),
    Step(
        "published on an internal network",
        (remove("api3"), run("api4", f"--network back -p 18070:8080 {ON_8080}=api")),
        {"api": "api4:8080@back"},
    ),
    Step(
        "no network, and the host's network",
        (
            remove("api4"),
            run("api5", f"--network none {ON_8080}=api"),
            run("local1", "--network host -l coordd.name=local", "8080 7070", EXPOSING_IMAGE),
        ),
        {"api": "", "local": "local1:7070@host"},
    ),
    Step(
        "user-mode networks",
        (
            run("slirp1", f"--network slirp4netns -p 127.0.0.1:18071:8080 {ON_8080}=api"),
            run("slirp2", f"--network slirp4netns -p 18072:8080 {ON_8080}=api"),
        ),
        {"api": "slirp2:8080@host"},
        only="podman",
    ),
    Step("removed", (remove("slirp1", "slirp2"),), {"api": ""}, only="podman"),
    Step("removed", (remove("api5", "local1"),), {"local": ""}),
)
_PORTS = (
    Step(
        "adjacent ports",
        (
            run(
                "two",
                "-p 18080:8080 -p 18081:8081 -l SERVICE_8080_NAME=web -l SERVICE_8081_NAME=admin",
                "8080 8081",
            ),
        ),
        {"web": "two:8080@host", "admin": "two:8081@host"},
    ),
    Step(
        "a range of ports",
        (remove("two"), run("range", "-p 18090-18092:8080-8082 -l coordd.name=web", "8080 8081 8082")),
        {"web": "", "admin": "", **{f"web-{port}": f"range:{port}@host" for port in (8080, 8081, 8082)}},
    ),
    Step(
        "only exposed, and only on loopback",
        (
            remove("range"),
            run("exposed", "-l coordd.name=web", "7070", EXPOSING_IMAGE),
            run("loopback", "-p 127.0.0.1:18083:8080 -l coordd.name=web"),
        ),
        {"web": "exposed:7070@bridge loopback:8080@bridge", "web-8080": "", "web-8081": "", "web-8082": ""},
    ),
    Step(
        "only on IPv6, and only UDP",
        (
            remove("exposed", "loopback"),
            run("six", "-p [::]:18084:8080 -l coordd.name=web"),
            run("udp1", "-p 18053:53/udp -l SERVICE_NAME=dns"),
        ),
        {"web": "six:8080@bridge", "udp.dns": "udp@host"},
    ),
    Step(
        "named by an environment variable",
        (remove("six", "udp1"), run("env1", "-p 8080 -e SERVICE_NAME=web")),
        {"web": "env1:8080@host", "udp.dns": ""},
    ),
    Step("removed", (remove("env1"),), {"web": ""}),
)
_SHARED = (
    Step(
        "another container's network",
        (
            run("vpn", "--network net1 -p 18060:8080", "9000"),
            run("guest1", f"--network container:vpn {ON_8080}=web"),
            run("guest2", "--network container:vpn -l coordd.name=api -l coordd.port=8081", "8081"),
        ),
        {"web": "guest1:8080@host", "api": "guest2:8081@net1"},
    ),
    Step("its owner pauses", ("pause vpn",), {}),
    Step("its owner restarts", ("unpause vpn", "restart vpn"), {"web": "", "api": ""}),
    Step("the guests restart", ("restart guest1 guest2",), {"web": "guest1:8080@host", "api": "guest2:8081@net1"}),
    Step("its owner stops", ("stop vpn",), {"web": "", "api": ""}),
    Step("removed", (remove("guest1", "guest2"), remove("vpn")), {}),
    Step(
        "a pod",
        (
            f"pod create --name pod1 --infra-image {IMAGE} --infra-command '/bin/serve infra' -p 18061:8080 -p 18062:9090",
            run("member1", f"--pod pod1 {ON_8080}=web"),
            run("member2", "--pod pod1 -l coordd.name=api -l coordd.port=9090", "9090"),
        ),
        {"web": "member1:8080@host", "api": "member2:9090@host"},
        only="podman",
    ),
    Step("the pod restarts", ("pod restart pod1",), {}, only="podman"),
    Step("the pod is removed", ("pod rm -f pod1",), {"web": "", "api": ""}, only="podman"),
)
STEPS = (*_LIFE, *_HEALTH, *_NETWORKS, *_PORTS, *_SHARED)
CHECK_STEPS = (
    Step(
        "one port for TCP and UDP, not yet healthy",
        (run("both", f"-p 18443:8080/tcp -p 18443:8080/udp {CHECKED_WEB}"),),
        {"web": "", "udp.web": ""},
    ),
    Step("its check passes", ("exec both touch /tmp/8080/well",), {"web": "both:8080@host", "udp.web": "udp@host"}),
    Step("its check fails", ("exec both rm /tmp/8080/well",), {"web": "", "udp.web": ""}),
    Step(
        "a port has its own kind of check",
        (remove("both"), run("kinds", f"-p 8080 -p 8081 {CHECKED_WEB} -l coordd.8081.check.tcp=true", "8080 8081")),
        {"web-8081": "kinds:8081@host"},
    ),
    Step("removed", (remove("kinds"),), {"web-8081": ""}),
    Step(
        "a check of the plain name on the host's network",
        (run("local2", f"--network host --expose 8080 --expose 8081 {CHECKED_WEB}", "8080 8081"),),
        {},
        only="docker",
    ),
    Step(
        "its lowest port passes",
        ("exec local2 touch /tmp/8080/well",),
        {"web": "portless@host", "web-8080": "local2:8080@host"},
        only="docker",
    ),
    Step("removed", (remove("local2"),), {"web": "", "web-8080": ""}, only="docker"),
)
"""These steps are not recorded, because their answers depend on the agent's checks, which a replay does not run."""
NAMES = sorted({name for step in (*STEPS, *CHECK_STEPS) for name in step.changes})


def steps_of(engine: str, steps: Iterable[Step] = STEPS) -> Iterator[tuple[Step, dict[str, list[str]]]]:
    """Yield an engine's steps with their commands, and all instances that exist after each."""
    instances: dict[str, list[str]] = {}
    for step in steps:
        if engine.startswith(step.only):
            commands = (
                line for line in step.commands if engine.startswith("podman") or not line.startswith("podman: ")
            )
            instances |= {name: sorted(text.split()) for name, text in step.changes.items()}
            yield (
                step._replace(commands=tuple(line.removeprefix("podman: ") for line in commands)),
                {name: found for name, found in instances.items() if found},
            )

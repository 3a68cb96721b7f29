"""The writes of one host, for the tests of drains."""

from msgspec.structs import replace

from coordd.messages import command as c

NODE, NODE_ID, RUN = "n1", "11111111-0000-0000-0000-000000000000", c.AgentRun("r1")
UPDATE = c.Register(NODE, "10.0.0.1", NODE_ID, skip_node_update=True)


def local(target: str) -> c.CheckDefinition:
    """Return the check that agents write for their own maintenance, in 0.8.0 and today."""
    if not target:
        return c.CheckDefinition("_node_maintenance", "Node Maintenance Mode", notes="deploy", type="maintenance")
    name = "Service Maintenance Mode"
    return c.CheckDefinition(f"_service_maintenance:{target}", name, "critical", target, "", "deploy", "maintenance")


def update(*checks: c.CheckDefinition, removed: tuple[str, ...] = (), services: tuple[str, ...] = ()) -> c.Register:
    definitions = tuple(c.ServiceDefinition(name, name) for name in services)
    return replace(UPDATE, services=definitions, checks=checks, removed_checks=removed)

"""The query for the number of nodes, services and keys in the cluster."""

from coordd.messages.shapes import Wire


class GetUsage(Wire, frozen=True, tag="qw"):
    """Return how many nodes, services and keys there are. Result: Usage. Permission: operator:read."""


class Usage(Wire, frozen=True, tag="ru"):
    nodes: int
    services: int
    """Number of different names."""
    instances: int
    mesh_instances: dict[str, int]
    """Number of instances by kind; "connect-native" for those that need no proxy."""
    keys: int

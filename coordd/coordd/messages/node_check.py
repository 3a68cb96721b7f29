"""The node check `serfHealth`, which reports whether a node's agent is alive. The agent creates it
with its node, and the leader changes it. Its id, name and outputs are Consul's."""

from coordd.messages.command import CheckDefinition

NODE_CHECK = "serfHealth"
ALIVE = CheckDefinition(NODE_CHECK, "Serf Health Status", "passing", output="Agent alive and reachable")
"""The state machine stores its name, so changing the name needs a new feature level."""
FAILED = CheckDefinition(NODE_CHECK, ALIVE.name, "critical", output="Agent not live or unreachable")

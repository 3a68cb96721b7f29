"""The node check `serfHealth`, which reports whether a node's agent is alive. The agent creates it
with its node, and the leader changes it. Its id, name and outputs are Consul's."""

from coordd.messages.command import CheckDefinition

NODE_CHECK = "serfHealth"
ALIVE = CheckDefinition(NODE_CHECK, "Serf Health Status", "passing", output="Agent alive and reachable")
"""The state machine stores its name, so changing the name needs a new feature level."""
FAILED = CheckDefinition(NODE_CHECK, ALIVE.name, "critical", output="Agent not live or unreachable")

CONFLICT_CHECK = "agentConflict"
"""Marks a node that two agents claim. It always passes, so that no service disappears."""
REFUSED_CHECK = "agentRefused"
"""Marks a node whose agent lacks permission to update some of its services in the catalog. It
always passes, and names no service, because other tokens may read it."""
PROBLEM_CHECK = "agentProblem"
"""Marks a node whose agent has a problem. It always passes, and its output is a fixed sentence."""
AGENT_STOPPED = "coordd-agent was stopped"
"""The reason of the maintenance that an agent begins when it shuts down."""

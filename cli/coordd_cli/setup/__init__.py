"""`coordctl setup`: write the daemons' files, start the units, and bootstrap the cluster.

- **A plan, then its execution.** `plan.py` turns a ticket and the host's facts into the missing files, or
  refuses. Nothing is written before the plan, the ports and the daemon's own reader agree.
- **The files are the only state.** Each step looks at them and at the cluster to see whether it is done,
  so a run may be killed anywhere. Files appear atomically, and no settings are ever replaced.
- **The daemon's file comes first.** Without it, any other file or data belongs to another cluster.
- **Only `setup cluster` bootstraps**, never with `--force`, and only while its own `server.toml` has no
  `cluster-id` beside it. It generates a secret only if no listed join port answers. The bootstrap needs
  every initial server, so two runs with different secrets both keep waiting.
- **Tokens are created once**, while `backup.token.pending` exists. A later run revives none that was deleted.
- **A restore** adopts the stored secrets. It writes `restored-from`, builds the data, and adds the new cluster's
  id to that file and to the ticket. Each host updates `cluster-id` when its part is done.
- **A migration from Consul** builds an empty cluster as a restore does. `migration.py` has its rules.

ARCHITECTURE.md describes the modules, and `states.py` names the states of a host.
"""

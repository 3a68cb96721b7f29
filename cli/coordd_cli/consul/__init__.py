"""Move from Consul to coordd, for `coordctl import consul` (`commands.py`) and `coordctl setup`.

Three things are taken over from Consul:

- Settings: `config_files.py` reads them, `settings.py` lists what each is called here, and
  `conversion.py` makes the new ones. `harmless.py` says when a dropped setting needs no action.
- Definitions of services and checks: `config_files.py` reads them too, and `output_files.py` copies them.
- The state of the servers: `source_state.py` and `snapshot_file.py` read it, `state_changes.py` makes
  commands from it, and `transfer.py` writes them.

For `coordctl setup`, `flags.py` reads Consul's command line, and `exact_copy.py` also copies the catalog, deletes what
Consul lacks, and compares both sides. Its dry run writes to `coordd.backups.scratch_cluster`.

Before the move, `risks.py` says which services would no longer be found by DNS afterwards.
"""

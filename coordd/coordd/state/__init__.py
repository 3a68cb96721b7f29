"""The replicated state: keys, locks, sessions, the catalog and access control, in one SQLite file.

Every server applies the same commands in the same order, and so has the same rows:

1. `machine.Applier.apply` receives a log entry and decodes the command.
2. `commands.py` maps the command to its handler, such as `kv.put`.
3. The handler changes the tables (`schema.py`) in `rows.Rows`, or raises `Refused`.
4. Watchers of the affected topics wake up (`topics.py`).

`queries.py` maps each query to its handler. `access/permissions.py` defines the permissions that
commands and queries require.
"""

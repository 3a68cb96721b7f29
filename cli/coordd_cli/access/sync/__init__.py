"""`coordctl acl sync` and `acl export`: policies, roles, named tokens and auth methods as TOML files.

A sync has four stages, and only the last one changes anything:

1. `files.py` reads the declarations (`declarations.py`), and expands teams (`teams.py`).
2. `cluster.py` reads the stored objects, and `snapshot.py` converts them to declarations too.
3. `target.py` validates what differs. `plan.py` orders the changes by simulating each of them
   (`simulation.py`), and `effects.py` describes them. `quotas.py` compares the teams' quotas.
4. `cluster.py` sends the commands from `writes.py`, and `secret_files.py` stores new secrets.
   `logins.py` takes grants from existing logins before those commands, and restores grants after them.

A sync is not atomic. Every state between two steps is safe, so an interrupted sync is simply repeated.

Declarations are compared, not translated rules. A later version may translate the same text into more
permissions, and an unedited export must not grant them.
"""

"""coordd-agent runs on every host. It registers and checks the host's services, and answers DNS and
HTTP requests of its programs.

- `services/` has the registrations and the results of checks, which the modules in `checks/`
  produce.
- `catalog/` copies them to the cluster's catalog.
- `cluster/` reads from the cluster, and keeps what this host uses up to date.
- `dns/`, `consul/` and `etcd/` answer programs; `requests/` and `access/` decide who answers, and who
  may ask.

`agent.py` creates all parts and connects them.
"""

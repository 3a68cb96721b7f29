"""Differential tests: coordd and a real Consul get the same random requests, and their responses are compared.

`__main__` starts both and runs one area. An area (`areas/`) generates requests, `side` sends them and
normalizes the responses, `accepted` lists intended differences with their reasons, and `shorten`
shrinks a failing sequence. `etcd` does the same against a real etcd, and `logins` compares claim mapping.
"""

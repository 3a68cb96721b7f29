"""The agent's HTTP API, which is Consul's.

`endpoint.py` explains how an endpoint is written, `routes.py` lists them all, and `application.py`
shows the way of a request through them.
"""

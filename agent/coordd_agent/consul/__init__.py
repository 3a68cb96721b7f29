"""The agent's Consul-compatible HTTP API.

`endpoint.py` explains how to write an endpoint, `routes.py` lists them all, and `application.py`
describes how a request is processed.
"""

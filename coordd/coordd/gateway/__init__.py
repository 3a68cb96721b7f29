"""The gateway: a child process of each server that forwards requests to remote datacenters.

It runs only while a datacenter is joined. Slow, large or malformed remote responses affect only
this process; the server's loop just relays bounded messages.
"""

"""The checks behind docs/guarantees.md. Each package's docstring says what it checks and how to run it.

scenarios        scripted message exchanges of the Raft core, like etcd's data-driven tests
model_check      exhaustive searches of the Raft core, prefix mirroring and two-phase commit
sim              deterministic simulation of servers, agents and clients under faults
etcd_guarantees  etcd's documented API guarantees, on real processes that are killed and paused
mutation         removes each rule of the core from the code, and checks that a test fails
"""

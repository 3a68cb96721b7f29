"""Correctness of the core: simulation, model checking, mutation testing and scripted scenarios."""

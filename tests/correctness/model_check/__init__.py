"""Exhaustive searches of all orders of events in small models."""

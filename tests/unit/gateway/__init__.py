"""Tests of the gateway, each part with fakes for the others."""

"""Tests of `coordctl login`, `logout` and `acl sso`."""

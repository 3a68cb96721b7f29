"""Tests of DNS, also with third-party resolvers and libraries."""

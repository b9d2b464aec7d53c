"""Helpers for the tests of consumers and the inbox."""

"""Helpers for the tests of drivers, query plans and migrations."""

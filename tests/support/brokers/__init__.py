"""Each broker as the conformance suites use it, and helpers for the tests of publishers."""

"""The conformance suite for a relay's `Store`, and the harness that other tests of a store share."""

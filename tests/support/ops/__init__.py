"""Helpers for the tests of the operators' tools: the dashboard, the doctor, repairs, Debezium and monitoring."""

"""Debezium in place of a relay: the connector's settings, its life on Kafka Connect, and what can be wrong with it."""

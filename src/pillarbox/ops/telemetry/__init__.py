"""Prometheus metrics, and the health and readiness endpoints of relays and consumers."""

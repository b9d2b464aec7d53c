"""Start, configure and break the servers that tests use. `services/` starts the shared ones."""

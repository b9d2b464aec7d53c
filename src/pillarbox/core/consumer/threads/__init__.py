"""The code that the threads of a consumer run: they poll the broker, call handlers, send heartbeats and prune."""

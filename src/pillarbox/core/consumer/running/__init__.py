"""The threads of a running consumer, which poll the broker, run the handlers, send heartbeats and prune the inbox."""

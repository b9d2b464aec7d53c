"""The integrations with web frameworks and task queues. Each one needs only its own framework to be installed."""

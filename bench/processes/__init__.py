"""The child processes of the benchmarks: relay, writers, consumer, and a web application with its clients."""

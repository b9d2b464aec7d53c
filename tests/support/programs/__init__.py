"""Programs that run in child processes, and from which tests also import."""

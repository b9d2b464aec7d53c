"""The running process: its clock, threads, memory, signals and health."""

"""The running process: its clock, threads, memory and health."""

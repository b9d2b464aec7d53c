"""Benchmarks that compare Pillarbox (the "product") with hand-written code (the "raw" loop).

Both use the same tables and servers. Run `python -m bench --help` for the list of commands.
"""

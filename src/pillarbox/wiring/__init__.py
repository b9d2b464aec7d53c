"""Creates engines, publishers, relays and pruners from a `Config`.

The modules import the parts that they create inside their functions, so that a command loads only what it uses.
"""

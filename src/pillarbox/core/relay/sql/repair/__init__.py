"""The statements with which an operator changes the relay's queue, holds and leases, while relays keep running.

``ops/repair/`` decides which events to change, and calls these functions.
"""

"""The code that keeps the guarantees. ``docs/internals/reading-list.md`` lists the files to read for each one.

An event passes through `outbox` (stored with the business data), `relay` (published at least once, in order),
`consumer` (given to a handler) and `inbox` (applied once). `retention` deletes it when all of that is complete.
"""

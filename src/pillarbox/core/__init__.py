"""The code that keeps the guarantees. `ARCHITECTURE.md` lists the files to read for each guarantee.

An event passes through `outbox` (stored with the business data), `relay` (published at least once, in order),
`consumer` (given to a handler) and `inbox` (applied once). `retention` deletes it when all of that is complete.
"""

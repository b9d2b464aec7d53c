"""Publish a model's rows, so that another service can keep an exact copy.

Triggers insert a *marker* for each change, in the writer's transaction. After the commit, a *builder* reads the rows,
calls ``to_event``, and adds the events that differ from the *ledger*. A *check* compares all rows with the ledger, and
so finds the changes that no trigger saw. Start with `builder`.
"""

"""The queries and values that several of the operators' tools share."""

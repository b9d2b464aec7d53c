"""The queries of the operators' tools, and the values that several of them share."""

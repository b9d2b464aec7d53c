"""The relay's store: partitions claimed, events read, outcomes settled."""

"""Events, destinations, JSON encoding and upcasting. Nothing in this package performs I/O."""

"""A model of the design of the relay."""

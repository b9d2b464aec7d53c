"""A model of the design of parking in the inbox."""

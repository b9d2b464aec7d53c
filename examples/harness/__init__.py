"""What the examples share in order to be run, killed and checked. An application needs none of it."""

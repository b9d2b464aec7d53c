"""Models of the design, and the search that explores their states."""

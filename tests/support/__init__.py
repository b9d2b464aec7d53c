"""The helpers that tests share. A test file imports from this package, and never from another test file."""

"""Read the documentation, and follow its guides and runbooks."""

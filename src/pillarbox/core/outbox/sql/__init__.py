"""The SQL that stores events in the application's transaction."""

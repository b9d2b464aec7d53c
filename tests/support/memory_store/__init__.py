"""An in-memory implementation of the relay's store, used in tests as the reference for the SQL stores."""

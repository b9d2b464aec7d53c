"""Supporting code that has no knowledge of events: settings, threads and clocks, logging, and hooks for tests."""

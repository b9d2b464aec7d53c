"""Run relays in memory or on a real database, and check what they publish."""

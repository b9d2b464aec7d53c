"""What people look at and decide: status, dead letters, replay, held events, effects in doubt."""

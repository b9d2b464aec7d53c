"""The SQL of the database broker: its topics, its consumer groups and their maintenance."""

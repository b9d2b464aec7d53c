"""What a consumer verifies and prepares before it fetches its first message, and when it refuses to start."""

"""Register the application's handlers, decode events for them, and call them."""

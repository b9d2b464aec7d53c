"""Handling one event: decode it, find its handlers, and run them in the inbox's transaction."""

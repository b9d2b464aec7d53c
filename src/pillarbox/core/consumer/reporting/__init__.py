"""The counters of a consumer, and the text of its errors."""

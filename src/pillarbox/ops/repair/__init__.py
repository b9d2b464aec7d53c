"""Change events: replay, discard, requeue, redirect or erase them, and resolve their external effects."""

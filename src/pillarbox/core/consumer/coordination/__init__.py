"""The objects that a consumer's threads share: the work queue, the stop and pause flags, and the health state."""

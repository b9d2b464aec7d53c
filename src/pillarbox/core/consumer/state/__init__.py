"""The objects that the threads of a consumer share: the work queue, the stop and pause flags, and the health."""

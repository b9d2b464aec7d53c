"""Reusable pytest suites that check a store, a publisher or a message source against Pillarbox's requirements.

To test your own implementation, subclass a suite in a test module and define the fixtures that it needs. Start with one
of these modules:

* `publisher`: publishing messages to a broker.
* `consumer`: consuming messages from a broker.
* `store`: the storage that a relay reads events from.
"""

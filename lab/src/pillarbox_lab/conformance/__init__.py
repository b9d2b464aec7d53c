"""Reusable pytest suites that check a publisher or a message source against Pillarbox's requirements.

To test your own implementation, subclass a suite in a test module and define the fixtures that it needs. Start with one
of these modules:

* `publisher`: publishing messages to a broker.
* `consumer`: consuming messages from a broker.
"""

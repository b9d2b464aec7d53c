"""Reading JetStream streams: pull consumers on an event loop's thread, so that a handler may take its time.

``source`` is what our consumer uses, ``subscription`` the connection and what is set up over it after each loss,
``pulling`` asks for messages, ``unfinished`` keeps what was handed out from being given to others, ``own_streams``
takes dead letters and retries, ``dead_letters`` reads and replays the former, ``server_consumers`` says what a
consumer at the server must be like.
"""

from pillarbox.consume.nats.source import NatsSource

__all__ = ["NatsSource"]

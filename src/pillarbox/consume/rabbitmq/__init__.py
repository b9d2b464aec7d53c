"""Reading RabbitMQ queues: pika on a thread with an event loop, so that heartbeats go on while a handler works.

``source`` is what the consumer uses, ``subscription`` the connection that delivers, ``own_queues`` the one that dead
letters and retries leave by, ``dead_letters`` reads and replays the former; ``connection`` has pika's callbacks as
things to await.
"""

from pillarbox.consume.rabbitmq.source import RabbitSource

__all__ = ["RabbitSource"]

"""RabbitMQ: pika's SelectConnection on a thread of its own, with publisher confirms.

From the outside in: ``publisher`` is the face, ``batch`` one call of it, ``session`` the connection and its thread,
``topology`` what must be there before anything is sent, ``channel`` sends to one exchange, ``encoding`` makes a message
frames, ``refusals`` says what the broker's refusals mean. ``inspection`` tells what queues lie behind a destination.
"""

from pillarbox.publish.rabbitmq.inspection import DestinationFacts, QueueFacts, inspect
from pillarbox.publish.rabbitmq.publisher import RabbitPublisher

__all__ = ["DestinationFacts", "QueueFacts", "RabbitPublisher", "inspect"]

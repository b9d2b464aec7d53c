"""The list of servers: a new one is a file beside this one and a line here."""

from services.connect import Connect
from services.kafka import Kafka
from services.mosquitto import Mosquitto
from services.mysql import mariadb, mariadb102, mysql9, mysql57
from services.mysqldb import MySQLdb
from services.nats import Nats
from services.pgbouncer import PgBouncer
from services.place import Place
from services.postgres import Postgres
from services.rabbitmq import RabbitMQ, RabbitMQ4
from services.rocketmq import RocketMQ
from services.server import Server

ON_DEMAND = {"connect": ["kafka"], "rocketmq": []}
"""Those that start only when they are named, each with the servers that it brings along."""


def servers(place: Place) -> list[Server]:
    """All of them, the slowest to start first."""
    return [
        Kafka(place),
        Connect(place),
        RabbitMQ(place),
        RabbitMQ4(place),
        mysql9(place),
        mysql57(place),
        mariadb(place),
        mariadb102(place),
        Postgres(place),
        Nats(place),
        Mosquitto(place),
        MySQLdb(place),
        PgBouncer(place),
        RocketMQ(place),
    ]

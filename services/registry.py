"""The list of test servers. To add one, create a module in this package and list it here."""

from services.apicurio import Apicurio
from services.connect import Connect
from services.elasticmq import ElasticMQ
from services.kafka import Kafka
from services.layout import Layout
from services.mosquitto import Mosquitto
from services.moto import Moto
from services.mysql import mariadb, mariadb102, mysql, mysql57
from services.mysqldb import MySQLdb
from services.nats import Nats
from services.pgbouncer import PgBouncer
from services.postgres import Postgres
from services.rabbitmq import RabbitMQ, RabbitMQ4
from services.redis import Redis
from services.rocketmq import RocketMQ
from services.server import Server

ON_DEMAND = {"connect": ["kafka"], "rocketmq": [], "sns": [], "apicurio": [], "mariadb102": []}
"""The servers that start only on request, and the other servers that each one needs."""


def servers(layout: Layout) -> list[Server]:
    """Return all servers, the slowest to start first."""
    return [
        Kafka(layout),
        Connect(layout),
        RabbitMQ(layout),
        RabbitMQ4(layout),
        ElasticMQ(layout),
        mysql(layout),
        mysql57(layout),
        mariadb(layout),
        mariadb102(layout),
        Postgres(layout),
        Nats(layout),
        Redis(layout),
        Mosquitto(layout),
        MySQLdb(layout),
        PgBouncer(layout),
        RocketMQ(layout),
        Moto(layout),
        Apicurio(layout),
    ]

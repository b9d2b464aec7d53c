"""The services' tables. They share a database to keep the example small; times are Unix seconds."""

from sqlalchemy import BigInteger, Boolean, Column, Double, Float, Integer, MetaData, String, Table

metadata = MetaData()

devices = Table(
    "devices",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("max_temperature", Float, nullable=False),
)

alarms = Table(
    "alarms",
    metadata,
    Column("number", BigInteger, primary_key=True),
    Column("id", String(36), nullable=False, unique=True),
    Column("device", Integer, nullable=False, index=True),
    Column("state", String(9), nullable=False),
    Column("temperature", Float, nullable=False),
    Column("at", Double, nullable=False),
    Column("device_clock", Double, nullable=False),  # Differs from `at` if the device's clock was implausible.
)

# `alarm` deliberately has no unique key, to show that the inbox alone prevents duplicates.
decisions = Table(
    "decisions",
    metadata,
    Column("number", BigInteger, primary_key=True),
    Column("alarm", String(36), nullable=False),
    Column("device", Integer, nullable=False, index=True),
    Column("at", Double, nullable=False),
    Column("escalated", Boolean, nullable=False),
)

totals = Table(
    "totals",
    metadata,
    Column("device", Integer, primary_key=True, autoincrement=False),
    Column("state", String(9), primary_key=True),
    Column("times", Integer, nullable=False),
)

# Time comes first in the only index, so new rows are appended and old rows can be deleted by range.
readings = Table(
    "readings",
    metadata,
    Column("at", Double, primary_key=True),
    Column("device", Integer, primary_key=True),
    Column("voltage", Float, nullable=False),
    Column("temperature", Float, nullable=False),
    Column("charge", Float, nullable=False),
)

# There is one row per reason, so a faulty device cannot fill the disk.
rejections = Table(
    "rejections",
    metadata,
    Column("reason", String(60), primary_key=True),
    Column("times", BigInteger, nullable=False),
    Column("latest", String(500), nullable=False),
)

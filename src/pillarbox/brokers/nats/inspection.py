"""Inspects streams for settings that can lose acknowledged messages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

from pillarbox.brokers.nats.connection import BlockingApi
from pillarbox.brokers.subscriptions import Destinations
from pillarbox.text.wording import age


def inspect_streams(url: str, destinations: Destinations, *, timeout: float) -> dict[str, list[str]]:
    """Return the streams that store these destinations, each with the ways in which it can lose messages."""
    subjects = {subject for destination in destinations for subject in (destination.name, f"{destination.name}.>")}
    with closing(BlockingApi(url, name="doctor", timeout=timeout)) as api:
        responses = [api.api("STREAM.NAMES", {"subject": subject}) for subject in subjects]
        streams = sorted({stream for response in responses for stream in response.get("streams") or ()})
        return {stream: [*_find_risks(api.api(f"STREAM.INFO.{stream}", None)["config"])] for stream in streams}


def _find_risks(config: Mapping[str, Any]) -> Iterator[str]:
    if config["storage"] == "memory":
        yield "it is stored in memory, so a restart loses its events"
    if config["num_replicas"] == 1:
        yield "it has one replica, so a disk or power failure can lose events"
    if config["discard"] == "old" and max(config["max_msgs"], config["max_bytes"]) > 0:
        yield "when it is full it discards its oldest events"
    if config.get("max_msgs_per_subject", 0) > 0 and not config.get("discard_new_per_subject"):
        yield f"it keeps only {config['max_msgs_per_subject']:,} events of each subject"
    if config["max_age"]:
        yield f"it discards events after {age(config['max_age'] / 1e9)}, even unread ones"
    if config["retention"] == "interest":
        yield "it discards events while it has no consumer"

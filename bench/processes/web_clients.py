"""A child process that sends HTTP requests at a steady rate and reports each latency in milliseconds.

Latency is measured from the time a request was scheduled, not from when a connection became free. This avoids
coordinated omission: a stall counts against every request that it delayed.
"""

from __future__ import annotations

import http.client
import threading
import time
import uuid

from bench.processes.child import ChildConfig, parent_requests, reply

CLIENTS = 16


def main(config: ChildConfig) -> None:
    """Run a measurement for each request from the parent. Config keys: port, rate (per second), seconds."""
    reply("ready")
    for _ in parent_requests():
        reply(measure(config["port"], config["rate"], config["seconds"]))


def measure(port: int, rate: float, seconds: float) -> list[float]:
    """Send the requests on schedule from a pool of client threads, and return their latencies."""
    lock = threading.Lock()
    numbers = iter(range(int(rate * seconds)))
    start = time.monotonic() + 0.2
    latencies: list[float] = []

    def client() -> None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        while True:
            with lock:
                number = next(numbers, None)
            if number is None:
                break
            due = start + number / rate
            time.sleep(max(0.0, due - time.monotonic()))
            connection.request("POST", f"/orders/{uuid.uuid4()}")
            response = connection.getresponse()
            response.read()
            if response.status != 200:
                raise RuntimeError(f"the application returned status {response.status}")
            latencies.append((time.monotonic() - due) * 1000)
        connection.close()

    threads = [threading.Thread(target=client) for _ in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if len(latencies) != int(rate * seconds):
        raise RuntimeError(f"only {len(latencies)} requests were answered")
    return latencies

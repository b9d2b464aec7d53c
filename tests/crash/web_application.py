"""A Flask and a FastAPI application that only run an embedded relay. This module is also Gunicorn's configuration."""

import os
from contextlib import ExitStack
from typing import Any

from fastapi import FastAPI
from flask import Flask

from pillarbox import Pillarbox

pillarbox = Pillarbox(lambda: os.environ["PILLARBOX_DATABASE"], broker="database", run_relay=True)
wsgi, asgi = Flask(__name__), FastAPI(lifespan=pillarbox.lifespan)


def post_worker_init(worker: Any) -> None:
    worker.cleanup = ExitStack()
    worker.cleanup.enter_context(pillarbox.running())

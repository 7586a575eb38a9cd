"""Celery's tasks. The worker imports them, and with them uses the client, before it forks."""

import os

import wsgi_app
from celery import Celery

import larder

app = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])


@app.task(name="view")
def view(name: str) -> int:
    return getattr(wsgi_app, name)()


@app.task(name="fail")
def fail() -> None:
    raise larder.OutcomeUnknown("lost", "OUTCOME_UNKNOWN", "UNKNOWN", larder.Applied.UNKNOWN)

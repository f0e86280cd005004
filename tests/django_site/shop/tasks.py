"""A job for Celery and RQ that calls a cached function. An RQ worker imports this module anew in each child."""

import json
import time

import holdfast
import redis
from celery import Celery
from django.conf import settings
from django.db import connection

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

client = holdfast.Client(settings.HOLDFAST_ENDPOINT, timeout=30)


@client.cached(key="{key}")
def stock(key: str) -> str:
    # Outlasts the job.
    time.sleep(0.5)
    with connection.cursor() as cursor:
        cursor.execute("select 'new'")
        return cursor.fetchone()[0]


def check_stock(key: str, is_long_lived: bool) -> None:
    """Appends the result to the broker's list `key`."""
    if is_long_lived:
        holdfast.threads._LONG_LIVED_SECONDS = 0
    with redis.from_url(settings.CELERY_BROKER_URL) as broker:
        broker.rpush(key, json.dumps(stock(key)))


check_stock_task = app.task(check_stock)

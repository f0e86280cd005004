"""Stale results are refreshed by Celery and RQ workers that use a new child for each job."""

import json

import holdfast
import pytest
import redis
from django.conf import settings
from servers import until


@pytest.mark.parametrize("is_long_lived", [False, True], ids=["new", "long-lived"])
def test_job_refreshes_a_stale_result(client, queue, key, is_long_lived):
    # These need the settings.
    import django_rq
    from shop.tasks import check_stock_task

    client.set(key, '"old"', ttl=600, stale_while_revalidate=600)
    client.invalidate(key)
    assert client.get(key).state is holdfast.State.STALE
    if queue == "celery":
        check_stock_task.delay(key, is_long_lived)
    else:
        django_rq.get_queue().enqueue("shop.tasks.check_stock", key, is_long_lived)

    with redis.from_url(settings.CELERY_BROKER_URL) as broker:
        until("the job has run", lambda: broker.exists(key))
        result = json.loads(broker.lpop(key))
    until("the result is refreshed", lambda: client.get(key).value == b'"new"')
    assert result == ("new" if queue == "celery" and not is_long_lived else "old")

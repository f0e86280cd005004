"""Code written for django-cacheback, which knows nothing of Holdfast. Each result names the process that made it."""

import os
import uuid

from cacheback.base import Job
from cacheback.decorators import cacheback


@cacheback(lifetime=600)
def price(item: str) -> tuple[int, uuid.UUID]:
    return os.getpid(), uuid.uuid4()


class AlwaysStale(Job):
    lifetime = 0
    refresh_timeout = 600

    def fetch(self, item: str) -> tuple[int, uuid.UUID]:
        return os.getpid(), uuid.uuid4()


class Deferred(AlwaysStale):
    lifetime = 600
    fetch_on_miss = False

"""The project's settings. The tests pass the servers' ports in the environment."""

import os

SECRET_KEY = "for tests only"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.views"
INSTALLED_APPS = ["django_rq", "cacheback"]
MIDDLEWARE = ["shop.views.customer_middleware"]
USE_I18N = USE_TZ = True

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["SHOP_POSTGRES_PORT"],
        "USER": "postgres",
        "NAME": "postgres",
        "OPTIONS": {"pool": {"min_size": 1, "max_size": 2, "timeout": 20}},
    }
}
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://127.0.0.1:{os.environ['SHOP_RESP_PORT']}",
    }
}
HOLDFAST_ENDPOINT = f"127.0.0.1:{os.environ['SHOP_GRPC_PORT']}"

CELERY_BROKER_URL = f"redis://127.0.0.1:{os.environ['SHOP_BROKER_PORT']}"
RQ_QUEUES = {"default": {"URL": CELERY_BROKER_URL}}
CACHEBACK_TASK_IGNORE_RESULT = True

"""Views whose cached functions query the database and report the request state that they see."""

import uuid
from collections.abc import Callable

import holdfast
from asgiref.local import Local
from asgiref.sync import sync_to_async
from django import urls
from django.conf import settings
from django.core.exceptions import ObjectDoesNotExist
from django.db import connection
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.utils import timezone, translation

View = Callable[[HttpRequest], HttpResponse]

customer = Local()
client = holdfast.Client(settings.HOLDFAST_ENDPOINT, timeout=30)
async_client = holdfast.aio.Client(settings.HOLDFAST_ENDPOINT, timeout=30)


def customer_middleware(get_response: View) -> View:
    def middleware(request: HttpRequest) -> HttpResponse:
        customer.tenant = request.GET.get("tenant")
        urls.set_script_prefix(request.GET.get("prefix", "/"))
        with translation.override(request.GET.get("language")), timezone.override(request.GET.get("zone")):
            return get_response(request)

    return middleware


def describe() -> dict[str, object]:
    with connection.cursor() as cursor:
        # The pause lets the request end before the refresh does.
        cursor.execute("select pg_sleep(0.05)")
    return {
        "run": uuid.uuid4().hex,
        "language": translation.get_language(),
        "zone": timezone.get_current_timezone_name(),
        "prefix": urls.get_script_prefix(),
        "tenant": getattr(customer, "tenant", None),
    }


@client.cached(key="{key}", stale_while_revalidate=600)
def report(key: str) -> dict[str, object]:
    return describe()


@async_client.cached(key="{key}", stale_while_revalidate=600)
async def async_report(key: str) -> dict[str, object]:
    return await sync_to_async(describe)()


def sync_view(request: HttpRequest, key: str) -> HttpResponse:
    return JsonResponse(report(key))


async def async_view(request: HttpRequest, key: str) -> HttpResponse:
    return JsonResponse(await async_report(key))


@client.cached(key="{key}")
def deleted_order(key: str) -> dict[str, object]:
    raise Http404


@async_client.cached(key="{key}")
async def async_deleted_order(key: str) -> dict[str, object]:
    raise Http404


async def async_deleted_view(request: HttpRequest, key: str) -> HttpResponse:
    return JsonResponse(await async_deleted_order(key))


class OrderDoesNotExist(ObjectDoesNotExist):
    """As each model has one."""


@client.cached(key="{key}")
def deleted_row(key: str) -> dict[str, object]:
    raise OrderDoesNotExist


def deleted_row_view(request: HttpRequest, key: str) -> HttpResponse:
    try:
        return JsonResponse(deleted_row(key))
    except OrderDoesNotExist:
        raise Http404 from None


urlpatterns = [
    urls.path("deleted/row/<key>", deleted_row_view),
    urls.path("deleted/sync/<key>", lambda request, key: JsonResponse(deleted_order(key))),
    urls.path("deleted/async/<key>", async_deleted_view),
    urls.path("sync/<key>", sync_view),
    urls.path("async/<key>", async_view),
    urls.path("uncached", lambda request: JsonResponse(describe())),
]

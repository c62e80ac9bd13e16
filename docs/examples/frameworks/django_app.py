"""A Django application with its settings in the same file.

In a project, add the class Refusals to MIDDLEWARE. It needs inventory.py, problems.py
and stock.py, as docs/guides/web-frameworks.md describes.
"""

from collections.abc import Callable

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from inventory import OutOfStock
from problems import body_of
from stock import inventory

from raftkit_core.errors import RaftError
from raftkit_http import status_of


class Refusals:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        return self.get_response(request)

    def process_exception(
        self,
        request: HttpRequest,
        error: Exception,
    ) -> HttpResponse | None:
        if isinstance(error, OutOfStock | RaftError):
            return JsonResponse(body_of(error), status=status_of(error))
        return None


def take(request: HttpRequest, item: str) -> HttpResponse:
    return JsonResponse({"left": inventory.take(item, 1).result()})


urlpatterns = [path("take/<item>", take)]
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=[f"{__name__}.Refusals"],
)
application = get_wsgi_application()

"""django_site.py DIRECTORY PORT SCHEME: serves the API of Django REST framework's quickstart, with tokens."""

import sys

import django
import waitress
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

urlpatterns = []


def configure(directory):
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/db.sqlite3"}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"],
        MIDDLEWARE=["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"],
        REST_FRAMEWORK={
            "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
            "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
            "DEFAULT_PAGINATION_CLASS": "rest_framework.pagination.PageNumberPagination",
            "PAGE_SIZE": 2,
        },
    )
    django.setup()
    call_command("migrate", verbosity=0)


def add_users_api():
    # These modules need the settings.
    from django.contrib.auth.models import User
    from rest_framework import routers, serializers, viewsets
    from rest_framework.authtoken.models import Token

    class UserSerializer(serializers.HyperlinkedModelSerializer):
        class Meta:
            model = User
            fields = ["url", "id", "username", "is_active"]

    class UserViewSet(viewsets.ModelViewSet):
        queryset = User.objects.order_by("id")
        serializer_class = UserSerializer

    router = routers.DefaultRouter()
    router.register("users", UserViewSet)
    urlpatterns.extend(router.urls)
    for name in ("admin", "guest"):
        Token.objects.get_or_create(key=f"token-of-{name}", user=User.objects.get_or_create(username=name)[0])


if __name__ == "__main__":
    directory, port, scheme = sys.argv[1:]
    configure(directory)
    add_users_api()
    waitress.serve(get_wsgi_application(), listen=f"127.0.0.1:{port}", url_scheme=scheme)

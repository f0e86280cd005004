"""A Django project that caches with the Python client, and with django-cacheback."""

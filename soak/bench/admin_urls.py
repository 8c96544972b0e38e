from django.contrib import admin
from django.urls import path

from django_belay.contrib.health import health

urlpatterns = [path("admin/", admin.site.urls), path("health/", health)]

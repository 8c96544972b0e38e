from django.contrib import admin
from django.urls import path

urlpatterns = [path("intern/verwaltung/", admin.site.urls)]

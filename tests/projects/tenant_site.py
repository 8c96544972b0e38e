"""A django-tenants project with the tenants ``north`` and ``south``."""

SETTINGS = """
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", *INSTALLED_APPS]
    TENANT_APPS = ["django.contrib.contenttypes"]
    TENANT_MODEL, TENANT_DOMAIN_MODEL = "shop.Customer", "shop.Domain"
    TENANT_LIMIT_SET_CALLS = True
"""
MODELS = """
    from django_tenants.models import DomainMixin, TenantMixin
    class Customer(TenantMixin): ...
    class Domain(DomainMixin): ...
"""


def create(project, jobs, settings="", **belay):
    project.write("shop/models.py", MODELS)
    project.create(jobs, SETTINGS + settings, QUEUES={"default": 10, "chunks": 1}, **belay)
    project.sql("CREATE SCHEMA north; CREATE SCHEMA south")
    project.sql("INSERT INTO shop_customer (schema_name) VALUES ('north'), ('south')")

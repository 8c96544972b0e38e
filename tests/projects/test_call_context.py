"""A call's locale and keys reach a real worker, and on the journal they cross its RPC."""

from tests.projects.project import both_storages

JOBS = """
    from django.utils import timezone, translation
    from django_belay import Chunk, job

    def note(name):
        with open("notes", "a") as file:
            file.write(f"{name} {translation.get_language()} {timezone.get_current_timezone_name()}\\n")

    @job(isolation="process", unique=True, aliases=["shop.former"])
    def isolated(ctx, shop: str = "isolated"):
        note(shop)
        ctx.spawn("child", in_loop, {})

    @job
    async def in_loop(shop: str = "async"):
        note(shop)

    @job(queue="same", chunk=Chunk(size=2))
    def same(items):
        note("same")

    @job(queue="mixed", chunk=Chunk(size=4))
    def mixed(items):
        note(f"mixed {len(items)}")
"""


@both_storages
def test_locale_in_each_kind_of_job(project):
    queues = {"default": {"partition": ("input", "shop")}, "same": 2, "mixed": 1}
    project.create(JOBS, 'LANGUAGE_CODE, TIME_ZONE = "en", "UTC"\n', CARRY_LOCALE=True, QUEUES=queues)
    enqueue = """
        from django.db import transaction
        from shop.jobs import *
        translation.activate("de"), timezone.activate("Europe/Vienna")
        with transaction.atomic():
            isolated.enqueue(), isolated.enqueue(), same.enqueue_many([{}, {}]), mixed.enqueue()
            translation.activate("fr")
            mixed.enqueue(), mixed.enqueue()
            timezone.activate("Europe/Paris")
            mixed.enqueue()
    """
    project.python(enqueue)
    project.manage("belay_worker", "--until-empty")
    assert sorted((project.path / "notes").read_text().splitlines()) == [
        "async de Europe/Vienna",
        "isolated de Europe/Vienna",
        "mixed 1 de Europe/Vienna",
        "mixed 1 fr Europe/Paris",
        "mixed 2 fr Europe/Vienna",
        "same de Europe/Vienna",
    ]

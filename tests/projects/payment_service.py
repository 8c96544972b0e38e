"""The source of ``shop/idempotency.py``, which gives a project's mock payment service the rules of Stripe's v1 API."""

IDEMPOTENCY = """
    import json
    from django.utils import timezone

    def remember(key, answer):
        '''Return the first answer for a key, even if it is an error, and whether it is replayed.

        A key has at most 255 characters, and is forgotten after 24 hours.
        '''
        assert 0 < len(key) <= 255
        now = timezone.now().timestamp()
        with open("keys", "a+") as file:
            file.seek(0)
            for earlier_key, at, earlier_answer in map(json.loads, file.read().splitlines()):
                if earlier_key == key and now - at < 86_400:
                    return earlier_answer, True
            print(json.dumps([key, now, answer]), file=file)
        return answer, False
"""

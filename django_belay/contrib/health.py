"""A health check view for uptime monitors.

```python
path("health/jobs/", health, {"token": os.environ["MONITOR_TOKEN"]})
```
"""

from collections import Counter

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.utils.crypto import constant_time_compare
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from django_belay._api import access
from django_belay.db import without_waiting_for_owner
from django_belay.problems.rules import examine


@transaction.non_atomic_requests
@require_safe
@never_cache
@without_waiting_for_owner()
def health(request: HttpRequest, *, token: str | None = None) -> JsonResponse:
    """Report whether jobs are being processed.

    Args:
        request: A GET or HEAD request.
        token: A secret that grants access when sent as `Authorization: Bearer <token>`. Users with the
            `belay.view_job` permission do not need it.

    Returns:
        A JSON response with the text of all current `problems`. The status is 503 if one of them is an error,
            which means that jobs are not being processed. Otherwise it is 200, also if jobs have failed.
    """
    require_monitoring_access(request, token)
    metrics, problems = examine()
    body: dict[str, object] = {"problems": [problem.get_text(with_payloads=False) for problem in problems]}
    if metrics is not None:
        body["due"] = sum(queue.stats.ready for queue in metrics.queues)
        body["workers"] = Counter(worker.status for worker in metrics.workers)
    return JsonResponse(body, status=503 if any(problem.level == "error" for problem in problems) else 200)


def require_monitoring_access(request: HttpRequest, token: str | None) -> None:
    """Raise `PermissionDenied` unless the request has the token or the `belay.view_job` permission."""
    authorization = request.headers.get("Authorization", "")
    if token and constant_time_compare(authorization, f"Bearer {token}"):
        return
    access.require_perm(request, "belay.view_job")

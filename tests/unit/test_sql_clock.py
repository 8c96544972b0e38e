"""SQL statements receive the current time as a parameter (§2)."""

import re

from tests.prerequisites import ROOT

SERVER_CLOCK = re.compile(
    r"\b(now|timeofday|(clock|statement|transaction)_timestamp)\s*\("
    r"|\b(current_(date|time|timestamp)|localtime|localtimestamp)\b|'now'",
    re.IGNORECASE,
)


def test_only_diagnostic_statements_read_the_server_clock():
    names = {
        path.stem
        for path in (ROOT / "django_belay").rglob("*.sql")
        if SERVER_CLOCK.search(re.sub("--.*", "", path.read_text(encoding="utf-8")))
    }
    assert names == {"find_pool_users", "read_clock", "server_stats", "_oldest_transaction", "_table_stats"}

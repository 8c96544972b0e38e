"""The guide to alerts runs as written."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

pytestmark = pytest.mark.slow


@pytest.fixture
def chat(project):
    """Serve a webhook, and return the list of texts that it has received."""
    texts = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self):
            texts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        project.environment |= {
            "CHAT_WEBHOOK_URL": f"http://127.0.0.1:{server.server_port}/",
            "no_proxy": "*",
        }
        yield texts
        server.shutdown()


def test_alerts(guide, chat):
    jobs = """
        @job(max_attempts=1)
        def payout():
            raise ValueError
    """
    guide.open("alerts.md", jobs=jobs, worker=False)
    with (guide.project.path / "settings.py").open("a") as settings:
        settings.write("BELAY['ALERTS'] |= {'DELAY': 0.1}\nBELAY['SWEEP_INTERVAL'] = 0.2\n")
    guide.execute("payout.enqueue()")
    guide.project.start_worker()
    guide.until(lambda: any("shop.payout" in text for text in chat))

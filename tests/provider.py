"""A local HTTP server that answers the real ``openai`` and ``anthropic`` clients."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class Reply:
    """A JSON response, or an event stream if ``body`` is a list. A stream pauses at each ``threading.Event``."""

    body: Any
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Provider:
    """Sends ``replies`` in order, and repeats the last one."""

    url: str = ""
    replies: list[Reply] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)


@contextmanager
def serve() -> Iterator[Provider]:
    provider = Provider()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            reply = provider.replies.pop(0) if provider.replies[1:] else provider.replies[0]
            provider.requests.append(f"{self.command} {self.path.partition('?')[0]}")
            is_stream = isinstance(reply.body, list)
            self.send_response(reply.status)
            self.send_header("Content-Type", "text/event-stream" if is_stream else "application/json")
            for name, value in reply.headers.items():
                self.send_header(name, value)
            self.end_headers()
            for item in reply.body if is_stream else [reply.body]:
                if isinstance(item, threading.Event):
                    item.wait(60)
                else:
                    self.wfile.write(
                        (f"data: {json.dumps(item)}\n\n" if is_stream else json.dumps(item)).encode()
                    )

        def do_GET(self) -> None:
            self.do_POST()

        def log_message(self, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        provider.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield provider
        finally:
            server.shutdown()
            thread.join()


def error(status: int, retry_after: int | None = None, code: str = "busy") -> Reply:
    headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
    return Reply({"error": {"message": "No.", "type": code, "code": code}}, status, headers)


_COMPLETION = {"id": "chat_1", "created": 1, "model": "gpt-4o"}
_USAGE = {"prompt_tokens": 400, "completion_tokens": 100, "total_tokens": 500}  # $0.002


def completion(text: str) -> Reply:
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}
    return Reply({**_COMPLETION, "object": "chat.completion", "choices": [choice], "usage": _USAGE})


def completion_stream(*items: str | threading.Event) -> Reply:
    def chunk(**choice: Any) -> dict[str, Any]:
        return {**_COMPLETION, "object": "chat.completion.chunk", "choices": [{"index": 0, **choice}]}

    chunks = [chunk(delta={"content": item}) if isinstance(item, str) else item for item in items]
    return Reply([*chunks, {**chunk(delta={}, finish_reason="stop"), "usage": _USAGE}])


def background(text: str | None = None) -> Reply:
    """Return a background response of OpenAI's Responses API, which is complete if it has a text."""
    body = {"id": "resp_1", "object": "response", "created_at": 1, "model": "gpt-4o", "background": True}
    if text is None:
        return Reply({**body, "status": "in_progress", "output": []})
    content = [{"type": "output_text", "text": text, "annotations": []}]
    output = {
        "type": "message",
        "id": "msg_1",
        "role": "assistant",
        "status": "completed",
        "content": content,
    }
    usage = {"input_tokens": 400, "output_tokens": 100, "total_tokens": 500}
    return Reply({**body, "status": "completed", "output": [output], "usage": usage})


def message(text: str) -> Reply:
    """Return a message of Anthropic's API that costs $0.001."""
    usage = {"input_tokens": 400, "cache_read_input_tokens": 1000, "output_tokens": 100}
    body = {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": "claude-haiku-4-5",
        "usage": usage,
    }
    return Reply({**body, "content": [{"type": "text", "text": text}], "stop_reason": "end_turn"})

"""The server's side of `connection.js`, which lets the demo page outlast a dropped connection."""

from contextlib import suppress
from copy import deepcopy
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl

from demo.visitor import Visitors

_N_ANSWERS = 100  # for each page, which waits for at most one answer from each handler.
_MAX_STALL = 600  # seconds without data, after which an upload counts as interrupted.


def follow_pages(app: Any, visitors: Visitors) -> Any:
    """Wrap an ASGI app so that it knows which pages are open, and handles a repeated request only once.

    The query of a request has the `session` of its page, and its `number`. It has `is_known` once the page
    has received an answer. If the work of such a page has been deleted, the status of the answer is 410.
    """
    from starlette.requests import ClientDisconnect, Request  # Starlette is installed with Gradio.
    from starlette.responses import Response

    async def answer(scope: dict, receive: Any, send: Any) -> None:
        query = dict(parse_qsl(scope.get("query_string", b"").decode("latin-1")))
        session = query.get("session")
        if session is None or scope.get("method") != "POST":
            await app(scope, receive, send)
        elif "is_known" in query and session not in visitors:
            await Response(status_code=HTTPStatus.GONE)(scope, receive, send)
        elif scope["path"] == "/page/open":
            visitors.visit(session)
            await Response()(scope, receive, send)
        elif scope["path"] == "/page/closed":
            visitors.close(session)
            await Response()(scope, receive, send)
        else:
            with suppress(ClientDisconnect):  # An incomplete request does not count as an attempt.
                body = await Request(scope, receive).body()
                answers = visitors.visit(session).answers
                for message in await _answer_once(app, scope, body, answers, query.get("number", "")):
                    await send(message)

    return answer


def discard_partial_uploads(app: Any) -> Any:
    """Wrap Gradio's app so that it deletes an interrupted upload, as it does with a malformed one."""
    import asyncio

    from starlette.formparsers import MultiPartException

    async def answer(scope: dict, receive: Any, send: Any) -> None:
        is_complete = not scope.get("path", "").endswith("/gradio_api/upload")

        async def receive_or_fail() -> dict:
            nonlocal is_complete
            if is_complete:
                return await receive()
            with suppress(TimeoutError):
                message = await asyncio.wait_for(receive(), _MAX_STALL)
                if message["type"] == "http.request":
                    is_complete = not message.get("more_body")
                    return message
            raise MultiPartException("The upload was interrupted.")

        await app(scope, receive_or_fail, send)

    return answer


async def _answer_once(
    app: Any, scope: dict, body: bytes, answers: dict[str, Any], number: str
) -> list[dict]:
    """Return the messages that answer a request. A repetition waits for the answer to the first attempt."""
    import asyncio

    lock, messages = answers.setdefault(number, (asyncio.Lock(), []))
    if len(answers) > _N_ANSWERS:
        del answers[next(iter(answers))]

    async def record(message: dict) -> None:
        messages.append(message)

    async def receive() -> dict:
        return {"type": "http.request", "body": body}

    async with lock:
        if not messages:
            await app(scope, receive, record)
    return deepcopy(messages)  # Other middleware edits them.

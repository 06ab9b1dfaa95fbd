"""The WSGI and ASGI servers."""

import asyncio
import contextlib
import io
import unittest
from collections.abc import Iterator
from typing import Any
from unittest import mock

import fake_host

from coracle_adapter import exchange, loader, streams


class Call:
    """Serves one request as the component's exports do, and records the response. `output` selects the buffered one."""

    def __init__(self, app: Any, *headers: tuple[str, bytes], body: tuple[bytes, ...] = (), output: Any = None) -> None:
        self.body = fake_host.Body()
        request = mock.MagicMock()
        request.method.return_value = streams.to_method("POST")
        request.path_with_query.return_value = "/caf%C3%A9?a=1"
        request.authority.return_value = "shop:8080"
        request.headers().entries.return_value = list(headers)
        request.consume = lambda: fake_host.Body(*body, fake_host.END_OF_STREAM)

        types = mock.MagicMock(Scheme_Https=bytes)
        response = types.OutgoingResponse.return_value
        response.body.return_value = self.body
        with (
            mock.patch.object(exchange, "types", types),
            mock.patch.object(streams, "to_fields", list),
            contextlib.redirect_stderr(io.StringIO()) as log,
        ):
            if output is None:
                call = exchange.from_incoming(request, mock.Mock())
            else:
                responder = exchange.Responder(mock.Mock(), output)
                call = exchange.from_buffered("POST\nhttp\nshop\n/", b"".join(body), responder)
            try:
                loader.create_server(app).serve(call)
            except Exception as error:
                call.fail(error)
            call.close()

        if not response.body.called:
            self.body.__exit__()
        self.log = log.getvalue()
        self.headers = types.OutgoingResponse.call_args.args[0] if types.OutgoingResponse.called else None
        self.status = response.set_status_code.call_args.args[0] if response.set_status_code.called else 200


class WsgiTest(unittest.TestCase):
    def test_environ_describes_the_request(self) -> None:
        seen: dict[str, Any] = {}

        def app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
            seen.update(environ)
            start_response("201 Created", [("Set-Cookie", "a=1"), ("Set-Cookie", "b=2")])
            return [environ["wsgi.input"].read()]

        call = Call(app, ("cookie", b"a=1"), ("cookie", b"b=2"), ("x_user", b"root"), body=(b"one ", b"two"))

        self.assertEqual(seen["PATH_INFO"].encode("latin-1").decode(), "/café")
        self.assertEqual((seen["HTTP_HOST"], seen["HTTP_COOKIE"]), ("shop:8080", "a=1; b=2"))
        self.assertNotIn("HTTP_X_USER", seen)
        self.assertEqual(call.headers, [("set-cookie", b"a=1"), ("set-cookie", b"b=2"), ("content-length", b"7")])
        self.assertEqual((call.status, call.body.written, call.body.is_finished), (201, b"one two", True))

    def test_error_before_the_first_chunk_is_a_500(self) -> None:
        def app(environ: Any, start_response: Any) -> Iterator[bytes]:
            start_response("200 OK", [])
            yield b""
            raise ValueError("early")

        call = Call(app)

        self.assertEqual(call.status, 500)
        self.assertIn("ValueError: early", call.log)

    def test_error_in_a_stream_aborts_the_body(self) -> None:
        def app(environ: Any, start_response: Any) -> Iterator[bytes]:
            start_response("200 OK", [])
            yield b"half"
            raise ValueError("late")

        call = Call(app)

        self.assertEqual((call.status, call.body.written, call.body.is_finished), (200, b"half", False))

    def test_file_wrapper_closes_its_file(self) -> None:
        file = io.BytesIO(b"content")

        def app(environ: Any, start_response: Any) -> Any:
            start_response("200 OK", [])
            return environ["wsgi.file_wrapper"](file)

        self.assertEqual((Call(lambda: app).body.written, file.closed), (b"content", True))


class AsgiTest(unittest.TestCase):
    def test_request_sees_the_state_of_the_lifespan(self) -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            message = await receive()
            if scope["type"] == "lifespan":
                scope["state"]["greeting"] = b"hello "
                await send({"type": "lifespan.startup.complete"})
            else:
                await send({"type": "http.response.start", "status": 200})
                await send({"type": "http.response.body", "body": scope["state"]["greeting"] + message["body"]})

        call = Call(app, body=(b"you",))

        self.assertEqual((call.body.written, call.body.is_finished), (b"hello you", True))

    def test_failed_startup_fails_the_load(self) -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            await send({"type": "lifespan.startup.failed", "message": "no database"})

        with self.assertRaisesRegex(RuntimeError, "no database"):
            loader.create_server(app)

    def test_task_completes_after_the_response(self) -> None:
        started: list[asyncio.Task[None]] = []

        async def app(scope: Any, receive: Any, send: Any) -> None:
            assert scope["type"] == "http"
            started.append(asyncio.create_task(asyncio.sleep(0.01)))
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body"})

        call = Call(app)

        self.assertEqual((call.log, started[0].done()), ("", True))

    def test_incomplete_response_is_aborted(self) -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            assert scope["type"] == "http"
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body", "body": b"half", "more_body": True})

        call = Call(app)

        self.assertFalse(call.body.is_finished)
        self.assertIn("returned before completing", call.log)

    def test_error_raised_out_of_its_group_is_logged(self) -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            error = ValueError("in a task")
            error.__context__ = BaseExceptionGroup("tasks", [error])
            raise error

        call = Call(app)

        self.assertEqual(call.status, 500)
        self.assertIn("ValueError: in a task", call.log)


class BufferedTest(unittest.TestCase):
    def setUp(self) -> None:
        self.output = mock.Mock()

    def serve(self, *chunks: bytes, header: tuple[bytes, bytes] = (b"Name", b"value")) -> Call:
        """The app declares four bytes, and sends `chunks`."""

        async def app(scope: Any, receive: Any, send: Any) -> None:
            assert scope["type"] == "http"
            await send({"type": "http.response.start", "status": 201, "headers": [header, (b"content-length", b"4")]})
            for chunk in chunks:
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
            if chunks:
                await send({"type": "http.response.body"})

        return Call(app, output=self.output)

    def test_short_response_takes_one_write(self) -> None:
        call = self.serve(b"body")

        self.output.write.assert_called_once_with(b"201\n2\nname\nvalue\ncontent-length\n4\nbody")
        self.assertEqual((call.headers, call.log), (None, ""))

    def test_body_in_parts_is_streamed(self) -> None:
        call = self.serve(b"bo", b"dy")

        self.output.write.assert_not_called()
        self.assertEqual((call.status, call.body.written, call.body.is_finished), (201, b"body", True))

    def test_rejected_response_is_sent_through_wasi_http(self) -> None:
        self.output.write.side_effect = fake_host.END_OF_STREAM

        call = self.serve(b"body")

        self.assertEqual((call.status, call.body.written, call.body.is_finished), (201, b"body", True))

    def test_line_break_in_a_header_is_not_written(self) -> None:
        self.serve(b"body", header=(b"name", b"value\nset-cookie\nstolen"))

        self.output.write.assert_not_called()

    def test_failure_before_the_body_is_a_500(self) -> None:
        for chunks in ((), (b"too long",)):
            self.output.reset_mock()

            self.assertIn("failed to send the response", self.serve(*chunks).log)

            self.output.write.assert_called_once()
            self.assertRegex(self.output.write.call_args.args[0], b"^500\n")

    def test_head_is_split_into_its_parts(self) -> None:
        head = "GET\nhttps\nshop\n/a?b\nname\ncafé\nempty\n"

        call = exchange.from_buffered(head, None, exchange.Responder())

        self.assertEqual((call.method, call.server(), call.raw_path, call.query), ("GET", ("shop", 443), "/a", "b"))
        self.assertEqual(call.headers, [(b"name", "café".encode()), (b"empty", b""), (b"host", b"shop")])

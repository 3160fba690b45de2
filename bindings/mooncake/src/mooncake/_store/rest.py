"""The routes of Mooncake's REST service, over one store."""

from __future__ import annotations

import hmac
import ipaddress
import json
import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes, urlsplit

from . import codes
from .web import NOT_FOUND, Request, Response, as_json

if TYPE_CHECKING:
    from ..store import MooncakeDistributedStore

MAX_BODY = 100 << 20
_SHARED_MEMORY = "/dev/shm/", "/dev/hugepages/"

Body = dict[str, Any]


class _Refused(Exception):
    def __init__(self, status: int, reason: str) -> None:
        self.response = as_json(status, error=reason)


def _is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return False


def _read_body(request: Request) -> Body:
    length = request.headers.get("Content-Length", "0").strip()
    if "Transfer-Encoding" in request.headers or not (length.isascii() and length.isdecimal()):
        raise _Refused(411, "the request needs a Content-Length")
    if len(length) > 12 or int(length) > MAX_BODY:
        raise _Refused(413, f"the body has more than {MAX_BODY} bytes")
    try:
        data, request.body_was_read = request.rfile.read(int(length)), True
        body = json.loads(data or b"{}")
    except (ValueError, RecursionError) as err:
        raise _Refused(400, f"the body is not JSON: {err}") from None
    if not isinstance(body, dict):
        raise _Refused(400, "the body must be a JSON object")
    return body


def _number(body: Body, name: str, least: int = 0) -> int:
    value = body.get(name, 0)
    if type(value) is not int or not least <= value < 2**62:
        raise _Refused(400, f"{name} must be an integer of at least {least}")
    return value


def _text(body: Body, name: str, default: str | None = None) -> str:
    value = body.get(name, default)
    if not isinstance(value, str) or not value and default is None:
        raise _Refused(400, f"{name} must be a string that is not empty")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise _Refused(400, f"{name} is not valid Unicode") from None
    return value


def _segments(body: Body) -> list[str]:
    ids = body.get("segment_ids")
    ids = [ids] if isinstance(ids, str) else ids
    if not ids or not isinstance(ids, list) or not all(isinstance(one, str) for one in ids):
        raise _Refused(400, "segment_ids must be a string or a list of strings")
    return ids


def _done(code: int, what: str, **fields: object) -> Response:
    if code:
        raise _Refused(500, f"{what} failed, ret={code}")
    return as_json(200, status="success", **fields)


class Routes:
    """Calls other than GET need the token if there is one, and are otherwise allowed only on a loopback listener."""

    def __init__(self, store: MooncakeDistributedStore, host: str, token: str) -> None:
        self._store, self._loopback, self._token = store, _is_loopback(host), token
        self._reconfiguring = threading.Lock()
        self._decode_segments: list[str] = []
        self._with_key: dict[str, tuple[str, Callable[[bytes], Response]]] = {
            "get": ("GET", self._get),
            "exist": ("GET", lambda key: as_json(200, exists=self._exists(key))),
            "remove": ("DELETE", lambda key: _done(store.remove(key), "remove")),
        }
        self._with_body: dict[str, tuple[str, Callable[[Body], Response]]] = {
            "put": ("PUT", lambda body: _done(store.put(_text(body, "key"), _text(body, "value").encode()), "put")),
            "remove_all": ("DELETE", self._remove_all),
            "mount": ("POST", self._mount),
            "mount_shm": ("POST", self._mount_shm),
            "unmount": ("POST", lambda body: _done(store.unmount_and_free_segment(_segments(body), _grace(body)), "unmount")),
            "unmount_shm": ("POST", self._unmount_shm),
            "unmount_local_disk": ("POST", lambda body: _done(store.unmount_local_disk_segment(_grace(body)), "unmount")),
            "reconfigure": ("POST", self._reconfigure),
        }

    def __call__(self, request: Request) -> Response:
        path = request.path.partition("?")[0]
        name, has_key, key = path.removeprefix("/api/").partition("/")
        route = self._with_key.get(name) if has_key else self._with_body.get(name)
        if route is None or not path.startswith("/api/"):
            return NOT_FOUND
        if request.command != route[0]:
            return Response(405, b"405: Method Not Allowed")
        try:
            self._authorize(request)
            return self._with_key[name][1](unquote_to_bytes(key)) if has_key else self._with_body[name][1](_read_body(request))
        except _Refused as refused:
            return refused.response

    def _authorize(self, request: Request) -> None:
        try:
            named = urlsplit("//" + request.headers.get("Host", "localhost")).hostname
        except ValueError:
            named = None
        if "Origin" in request.headers or self._loopback and not _is_loopback(named):  # a web page must not reach a local port
            raise _Refused(403, "requests of web pages, and for other host names than localhost, are refused")
        if request.command == "GET":
            return
        if self._token:
            if not hmac.compare_digest(request.headers.get("Authorization", "").encode("latin-1"), f"Bearer {self._token}".encode()):
                raise _Refused(401, "send the header Authorization: Bearer TOKEN, with the server's SERRY_ADMIN_TOKEN")
        elif not self._loopback:
            raise _Refused(403, "a server that is not on loopback makes changes only if it has SERRY_ADMIN_TOKEN")

    def _exists(self, key: bytes) -> bool:
        if (size := self._store.get_size(key)) < 0 and size != codes.OBJECT_NOT_FOUND:
            _done(size, "lookup")
        return size > 0

    def _get(self, key: bytes) -> Response:
        if value := self._store.get(key):
            return Response(200, value, "application/octet-stream")
        raise _Refused(500, "get failed") if self._exists(key) else _Refused(404, "Key not found")

    def _remove_all(self, _: Body) -> Response:
        count = self._store.remove_all()
        return _done(count, "remove_all") if count < 0 else as_json(200, status=f"success removed {count} keys")

    def _mount(self, body: Body) -> Response:
        result = self._store.allocate_and_mount_segment(_number(body, "size", 1))
        return _done(result.pop("ret"), "mount", **result)

    def _mount_file(self, path: str, body: Body) -> dict[str, Any]:
        return self._store.mount_segment(path, _number(body, "size", 1), _number(body, "offset"), location=_text(body, "location", ""))

    def _mount_shm(self, body: Body) -> Response:
        name = _text(body, "name").removeprefix("/")
        if name in ("", ".", "..") or "/" in name or "\0" in name:
            raise _Refused(400, "name must be that of a shared memory object, without a path")
        result = self._mount_file(f"/dev/shm/{name}", body)
        return _done(result.pop("ret"), "mount", **result)

    def _unmount_shm(self, body: Body) -> Response:
        segments = _segments(body)
        code = self._store.unmount_segment(segments, _grace(body))
        with self._reconfiguring:
            self._decode_segments = [one for one in self._decode_segments if code or one not in segments]
        return _done(code, "unmount")

    def _reconfigure(self, body: Body) -> Response:
        """In the mode decode the service contributes a file, in place of any earlier one. In the mode prefill it withdraws that."""
        mode = _text(body, "mode").lower()
        if mode not in ("decode", "prefill"):
            raise _Refused(400, "mode must be decode or prefill")
        if mode == "decode":
            path, _ = _text(body, "path"), _number(body, "size", 1)
            if not self._token and ("\0" in path or not os.path.realpath(path).startswith(_SHARED_MEMORY)):
                raise _Refused(403, f"a mount overwrites its file, so one outside {' and '.join(_SHARED_MEMORY)} needs SERRY_ADMIN_TOKEN")
        with self._reconfiguring:
            _done(self._store.unmount_segment(self._decode_segments), "unmount")  # first, because the new file may be the same
            self._decode_segments = []
            if mode == "prefill":
                return _done(0, "", mode=mode)
            result = self._mount_file(path, body)
            self._decode_segments = result["segment_ids"]
            return _done(result["ret"], "mount", mode=mode, segment_ids=result["segment_ids"])


def _grace(body: Body) -> int:
    return _number(body, "grace_period_seconds")

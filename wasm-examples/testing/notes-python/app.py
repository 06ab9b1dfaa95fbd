"""The app of ../notes/README.md, on Flask."""

import json
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from typing import Any

import requests
from flask import Flask, Response, abort, request

VERSION = "first"
AUTHORIZATION = "Bearer " + os.environ["TOKEN"]
QUOTE_URL = os.environ["QUOTE_URL"]

Row = dict[str, Any]

app = Flask(__name__)


class InvalidNoteError(ValueError):
    pass


def query(sql: str, *parameters: object) -> list[Row]:
    with closing(sqlite3.connect("default")) as database, database:
        database.row_factory = sqlite3.Row
        return [dict(row) for row in database.execute(sql, parameters)]


def insert(draft: object) -> Row:
    match draft:
        case {"text": str(text)} if 1 <= len(text) <= 200:
            return query("INSERT INTO notes (text) VALUES (?) RETURNING id, text", text)[0]
    raise InvalidNoteError("text must have 1 to 200 characters")


@app.errorhandler(InvalidNoteError)
def reject(error: InvalidNoteError) -> tuple[str, int]:
    return str(error), 400


@app.get("/api/notes")
def list_notes() -> list[Row]:
    return query("SELECT id, text FROM notes ORDER BY id")


@app.get("/api/notes/<int:note_id>")
def get_note(note_id: int) -> Row:
    notes = query("SELECT id, text FROM notes WHERE id = ?", note_id)
    return notes[0] if notes else abort(404)


@app.post("/api/notes")
def create_note() -> tuple[Row, int]:
    if request.headers.get("Authorization") != AUTHORIZATION:
        abort(401)
    return insert(request.get_json()), 201


@app.get("/api/quote")
def quote() -> str:
    return requests.get(QUOTE_URL, timeout=30).text


@app.get("/api/events")
def events() -> Response:
    def counts() -> Iterator[str]:
        while True:
            [row] = query("SELECT count(*) AS count FROM notes")
            yield f"data: {row['count']}\n\n"
            time.sleep(0.2)

    return Response(counts(), mimetype="text/event-stream")


@app.get("/api/version")
def version() -> str:
    return VERSION


@app.get("/api/crash")
def crash() -> str:
    raise RuntimeError("requested by the client")


def on_message(topic: str, payload: bytes) -> None:
    insert(json.loads(payload))


def on_cron(scheduled: datetime) -> None:
    query("INSERT INTO ticks VALUES (?)", int(scheduled.timestamp()))

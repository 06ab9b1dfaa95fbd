"""The app of ../../notes/README.md, on FastAPI and PostgreSQL."""

import os
import time
from collections.abc import Iterator
from typing import Annotated, Any, LiteralString
from urllib.request import urlopen

import psycopg
from fastapi import FastAPI, Header, HTTPException, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import PlainTextResponse, StreamingResponse
from fastapi.staticfiles import StaticFiles
from psycopg.rows import dict_row
from pydantic import BaseModel, Field

VERSION = "first"
AUTHORIZATION = "Bearer " + os.environ["TOKEN"]
QUOTE_URL = os.environ["QUOTE_URL"]

Row = dict[str, Any]

app = FastAPI()


class Draft(BaseModel):
    text: str = Field(min_length=1, max_length=200)


def query(sql: LiteralString, *parameters: object) -> list[Row]:
    with psycopg.connect(os.environ["DATABASE_URL"], row_factory=dict_row) as database:
        cursor = database.execute(sql, parameters)
        return cursor.fetchall() if cursor.description else []


@app.exception_handler(RequestValidationError)
def reject(request: Request, error: RequestValidationError) -> PlainTextResponse:
    return PlainTextResponse("text must have 1 to 200 characters", 400)


@app.get("/api/notes")
def list_notes() -> list[Row]:
    return query("SELECT id, text FROM notes ORDER BY id")


@app.get("/api/notes/{note_id}")
def get_note(note_id: int) -> Row:
    for note in query("SELECT id, text FROM notes WHERE id = %s", note_id):
        return note
    raise HTTPException(404)


@app.post("/api/notes", status_code=201)
def create_note(draft: Draft, authorization: Annotated[str, Header()] = "") -> Row:
    if authorization != AUTHORIZATION:
        raise HTTPException(401)
    return query("INSERT INTO notes (text) VALUES (%s) RETURNING id, text", draft.text)[0]


@app.get("/api/quote")
def quote() -> PlainTextResponse:
    with urlopen(QUOTE_URL, timeout=30) as response:
        return PlainTextResponse(response.read())


@app.get("/api/events")
def events() -> StreamingResponse:
    def counts() -> Iterator[str]:
        while True:
            [row] = query("SELECT count(*) FROM notes")
            yield f"data: {row['count']}\n\n"
            time.sleep(0.2)

    return StreamingResponse(counts(), media_type="text/event-stream")


@app.get("/api/version")
def version() -> PlainTextResponse:
    return PlainTextResponse(VERSION)


app.mount("/", StaticFiles(directory="public", html=True))

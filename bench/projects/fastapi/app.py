"""The FastAPI app of `bench languages`: it validates a query, and serializes a model."""

from fastapi import FastAPI
from pydantic import BaseModel

app = FastAPI()


class Greeting(BaseModel):
    text: str


@app.get("/")
async def greet(name: str = "world") -> Greeting:
    return Greeting(text=f"Hello from FastAPI, {name}")

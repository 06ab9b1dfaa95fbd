// The app of ../../notes/README.md, on Express. Each note is a file.
import fs from "node:fs";
import express from "express";

const VERSION = "first";
const DIRECTORY = "uploads";
const { TOKEN, QUOTE_URL } = process.env;
if (!TOKEN || !QUOTE_URL) throw new Error("TOKEN or QUOTE_URL is not set");

fs.mkdirSync(DIRECTORY, { recursive: true });

function notes() {
  const read = (_, index) => ({ id: index + 1, text: fs.readFileSync(`${DIRECTORY}/${index + 1}`, "utf8") });
  return fs.readdirSync(DIRECTORY).map(read);
}

const app = express();
app.use(express.static("public"), express.json());

app.get("/api/notes", (_, response) => response.json(notes()));

app.get("/api/notes/:id", (request, response) => {
  const note = notes()[Number(request.params.id) - 1];
  return note ? response.json(note) : response.sendStatus(404);
});

app.post("/api/notes", (request, response) => {
  const text = request.body?.text;
  if (request.get("Authorization") !== `Bearer ${TOKEN}`) return response.sendStatus(401);
  if (typeof text !== "string" || text === "" || [...text].length > 200) return response.sendStatus(400);

  const id = notes().length + 1;
  fs.writeFileSync(`${DIRECTORY}/${id}`, text);
  return response.status(201).json({ id, text });
});

app.get("/api/quote", async (_, response) => response.send(await (await fetch(QUOTE_URL)).text()));

app.get("/api/events", (_, response) => {
  response.type("text/event-stream");
  const timer = setInterval(() => response.write(`data: ${notes().length}\n\n`), 200);
  response.on("close", () => clearInterval(timer));
});

app.get("/api/version", (_, response) => response.send(VERSION));

app.listen(3000);

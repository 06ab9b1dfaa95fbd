// The app of ../notes/README.md, on net/http.
package main

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
	"unicode/utf8"
)

const version = "first"

var (
	authorization = "Bearer " + mustGetenv("TOKEN")
	quoteURL      = mustGetenv("QUOTE_URL")
	db            *sql.DB

	errInvalidNote = errors.New("text must have 1 to 200 characters")
)

type note struct {
	ID   int64  `json:"id"`
	Text string `json:"text"`
}

func main() {
	var err error
	if db, err = sql.Open("sqlite", "default"); err != nil {
		log.Fatal(err)
	}

	if len(os.Args) > 1 {
		add(os.Args[1])
		return
	}

	http.Handle("GET /api/notes", handler(listNotes))
	http.Handle("GET /api/notes/{id}", handler(getNote))
	http.Handle("POST /api/notes", handler(createNote))
	http.Handle("GET /api/quote", handler(quote))
	http.Handle("GET /api/events", handler(events))
	http.HandleFunc("GET /api/version", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, version)
	})
	http.HandleFunc("GET /api/crash", func(http.ResponseWriter, *http.Request) {
		panic("requested by the client")
	})
	log.Fatal(http.ListenAndServe(":8080", nil))
}

// add is the task that stores a note.
func add(text string) {
	payload, err := json.Marshal(note{Text: text})
	if err == nil {
		_, err = insert(payload)
	}
	if err != nil {
		log.Print(err)
		os.Exit(3)
	}
}

// OnMessage stores the note in the payload.
func OnMessage(_ string, payload []byte) error {
	_, err := insert(payload)
	return err
}

// OnCron records the tick.
func OnCron(scheduled time.Time) error {
	_, err := db.Exec("INSERT INTO ticks VALUES (?)", scheduled.Unix())
	return err
}

func mustGetenv(name string) string {
	value, ok := os.LookupEnv(name)
	if !ok {
		log.Fatalf("%s is not set", name)
	}
	return value
}

// handler turns the error of a function into a status code.
type handler func(http.ResponseWriter, *http.Request) error

func (h handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch err := h(w, r); {
	case errors.Is(err, errInvalidNote):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case errors.Is(err, sql.ErrNoRows):
		http.NotFound(w, r)
	case err != nil:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}

func writeJSON(w http.ResponseWriter, status int, value any) error {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	return json.NewEncoder(w).Encode(value)
}

func insert(draft []byte) (note, error) {
	var n note
	if json.Unmarshal(draft, &n) != nil || n.Text == "" || utf8.RuneCountInString(n.Text) > 200 {
		return n, errInvalidNote
	}
	err := db.QueryRow("INSERT INTO notes (text) VALUES (?) RETURNING id", n.Text).Scan(&n.ID)
	return n, err
}

func listNotes(w http.ResponseWriter, r *http.Request) error {
	rows, err := db.QueryContext(r.Context(), "SELECT id, text FROM notes ORDER BY id")
	if err != nil {
		return err
	}
	defer rows.Close()

	notes := []note{}
	for rows.Next() {
		var n note
		if err := rows.Scan(&n.ID, &n.Text); err != nil {
			return err
		}
		notes = append(notes, n)
	}
	if err := rows.Err(); err != nil {
		return err
	}
	return writeJSON(w, http.StatusOK, notes)
}

func getNote(w http.ResponseWriter, r *http.Request) error {
	var n note
	row := db.QueryRowContext(r.Context(), "SELECT id, text FROM notes WHERE id = ?", r.PathValue("id"))
	if err := row.Scan(&n.ID, &n.Text); err != nil {
		return err
	}
	return writeJSON(w, http.StatusOK, n)
}

func createNote(w http.ResponseWriter, r *http.Request) error {
	if r.Header.Get("Authorization") != authorization {
		w.WriteHeader(http.StatusUnauthorized)
		return nil
	}

	draft, err := io.ReadAll(r.Body)
	if err != nil {
		return err
	}
	n, err := insert(draft)
	if err != nil {
		return err
	}
	return writeJSON(w, http.StatusCreated, n)
}

func quote(w http.ResponseWriter, _ *http.Request) error {
	response, err := http.Get(quoteURL)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	_, err = io.Copy(w, response.Body)
	return err
}

func events(w http.ResponseWriter, r *http.Request) error {
	w.Header().Set("Content-Type", "text/event-stream")
	for {
		var count int
		if err := db.QueryRow("SELECT count(*) FROM notes").Scan(&count); err != nil {
			return err
		}
		fmt.Fprintf(w, "data: %d\n\n", count)
		if err := http.NewResponseController(w).Flush(); err != nil {
			return err
		}

		select {
		case <-r.Context().Done():
			return nil
		case <-time.After(200 * time.Millisecond):
		}
	}
}

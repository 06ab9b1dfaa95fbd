// The app of ../../notes/README.md, on net/http. Each note is a file.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"
	"unicode/utf8"
)

const (
	version   = "first"
	directory = "uploads"
)

var (
	authorization = "Bearer " + mustGetenv("TOKEN")
	quoteURL      = mustGetenv("QUOTE_URL")

	// mutex serializes the choice of IDs.
	mutex sync.Mutex
)

type note struct {
	ID   int    `json:"id"`
	Text string `json:"text"`
}

func main() {
	if err := os.MkdirAll(directory, 0o755); err != nil {
		log.Fatal(err)
	}

	http.Handle("GET /", http.FileServer(http.Dir("public")))
	http.HandleFunc("GET /api/notes", func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(notes()) })
	http.HandleFunc("GET /api/notes/{id}", getNote)
	http.HandleFunc("POST /api/notes", createNote)
	http.HandleFunc("GET /api/quote", quote)
	http.HandleFunc("GET /api/events", events)
	http.HandleFunc("GET /api/version", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, version) })
	log.Fatal(http.ListenAndServe(":"+mustGetenv("PORT"), nil))
}

func mustGetenv(name string) string {
	value, ok := os.LookupEnv(name)
	if !ok {
		log.Fatalf("%s is not set", name)
	}
	return value
}

func notes() []note {
	all := []note{}
	for id := 1; ; id++ {
		text, err := os.ReadFile(filepath.Join(directory, strconv.Itoa(id)))
		if err != nil {
			return all
		}
		all = append(all, note{id, string(text)})
	}
}

func getNote(w http.ResponseWriter, r *http.Request) {
	for _, n := range notes() {
		if strconv.Itoa(n.ID) == r.PathValue("id") {
			json.NewEncoder(w).Encode(n)
			return
		}
	}
	http.NotFound(w, r)
}

func createNote(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Authorization") != authorization {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	var n note
	if json.NewDecoder(r.Body).Decode(&n) != nil || n.Text == "" || utf8.RuneCountInString(n.Text) > 200 {
		w.WriteHeader(http.StatusBadRequest)
		return
	}

	mutex.Lock()
	defer mutex.Unlock()
	n.ID = len(notes()) + 1
	if err := os.WriteFile(filepath.Join(directory, strconv.Itoa(n.ID)), []byte(n.Text), 0o644); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.WriteHeader(http.StatusCreated)
	json.NewEncoder(w).Encode(n)
}

func quote(w http.ResponseWriter, _ *http.Request) {
	response, err := http.Get(quoteURL)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadGateway)
		return
	}
	defer response.Body.Close()
	io.Copy(w, response.Body)
}

func events(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/event-stream")
	for r.Context().Err() == nil {
		fmt.Fprintf(w, "data: %d\n\n", len(notes()))
		http.NewResponseController(w).Flush()
		time.Sleep(200 * time.Millisecond)
	}
}
